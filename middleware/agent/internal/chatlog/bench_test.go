package chatlog_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/agent"
	"github.com/reqlock/reqlock/middleware/agent/internal/chatlog"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A meter counts the round trips on all connections to the log and to the Locker's store.
type meter struct{ roundTrips atomic.Int64 }

func (m *meter) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, addr)
	return &meteredConn{Conn: conn, meter: m}, err
}

// A meteredConn counts each write that follows a reply, so a pipeline counts once.
type meteredConn struct {
	net.Conn
	meter   *meter
	waiting atomic.Bool
}

func (c *meteredConn) Write(p []byte) (int, error) {
	if !c.waiting.Swap(true) {
		c.meter.roundTrips.Add(1)
	}
	return c.Conn.Write(p)
}

func (c *meteredConn) Read(p []byte) (int, error) {
	defer c.waiting.Store(false)
	return c.Conn.Read(p)
}

func (m *meter) redis(t testing.TB) *redis.Client {
	client := redis.NewClient(&redis.Options{Addr: redistest.Start(t).Addr(), Dialer: m.dial})
	t.Cleanup(func() { _ = client.Close() })
	return client
}

func (m *meter) postgres(t testing.TB) *pgxpool.Pool {
	return pgtest.Pool(t, pgtest.Database(t), func(c *pgxpool.Config) { c.ConnConfig.DialFunc = m.dial })
}

type storage struct {
	name string
	open func(testing.TB, *meter) (lock.Locker, *agent.Log)
}

var storages = []storage{
	{"redislog+redsynclock", func(t testing.TB, m *meter) (lock.Locker, *agent.Log) {
		client := m.redis(t)
		return openRedsynclock(t, client), redisLog(t, client)
	}},
	{"redislog+redislock", func(t testing.TB, m *meter) (lock.Locker, *agent.Log) {
		client := m.redis(t)
		return openRedislock(t, client), redisLog(t, client)
	}},
	{"pglog+redsynclock", func(t testing.TB, m *meter) (lock.Locker, *agent.Log) {
		return openRedsynclock(t, m.redis(t)), postgresLog(t, m.postgres(t))
	}},
	{"pglog+pglock", func(t testing.TB, m *meter) (lock.Locker, *agent.Log) {
		pool := m.postgres(t)
		return openPglock(t, pool), postgresLog(t, pool)
	}},
}

var routers = []struct {
	name  string
	route func(*agent.Agent) http.Handler
}{
	{"http", func(a *agent.Agent) http.Handler { return a.Handler(keyfuncs.Const("ann")) }},
	{"gin", func(a *agent.Agent) http.Handler {
		gin.SetMode(gin.ReleaseMode)
		chats := a.Handler(ginlock.Value("user"))
		router := gin.New()
		router.Any("/chats/*path", func(c *gin.Context) { c.Set("user", "ann") }, func(c *gin.Context) { chats.ServeHTTP(c.Writer, ginlock.Request(c)) })
		return router
	}},
}

// A bench is one pod. Its model streams 20 chunks, and calls a tool for each "!" in the latest message.
type bench struct {
	meter
	b     *testing.B
	store chatlog.Store
	url   string
	chats int

	chunkInterval time.Duration
	effects       atomic.Int32
}

func benchEach(b *testing.B, chunkInterval time.Duration, measure func(*testing.B, *bench)) {
	for _, s := range storages {
		for _, r := range routers {
			b.Run(s.name+"/"+r.name, func(b *testing.B) {
				p := &bench{b: b, chunkInterval: chunkInterval}
				locks, log := s.open(b, &p.meter)
				tools := []agent.Tool{mailTools(&p.effects)[0].WithoutApproval()}
				a := start(b, locks, agent.Config{Name: "bench", Log: log, Model: p, Tools: tools})
				p.store = chatlog.Unwrap((*chatlog.Handle)(log))
				p.url = sitetest.Serve(b, r.route(a.Agent), false).URL

				p.send(p.newChat(), "warm-up", 1) // opens connections, and loads scripts and statements
				measure(b, p)
				b.ReportMetric(0, "ns/op")
			})
		}
	}
}

func (p *bench) Ask(_ context.Context, prompt *agent.Prompt) (*agent.Answer, error) {
	answer := &agent.Answer{}
	for range 20 {
		time.Sleep(p.chunkInterval)
		prompt.Stream("word ")
		answer.Text += "word "
	}

	for answers := range prompt.Turns {
		if m, ok := prompt.Turns[len(prompt.Turns)-1-answers].(*agent.Message); ok {
			if answers < strings.Count(m.Text, "!") {
				answer.Calls = []agent.Call{{Name: "mail"}}
			}
			break
		}
	}
	return answer, nil
}

func (p *bench) newChat() string {
	p.chats++
	return fmt.Sprint(p.chats)
}

// A cost is a sum over several messages.
type cost struct {
	time       time.Duration
	roundTrips int64
}

func (c *cost) add(d cost) {
	c.time += d.time
	c.roundTrips += d.roundTrips
}

func (c cost) report(b *testing.B, unit string, perIteration int) {
	n := float64(b.N * perIteration)
	b.ReportMetric(c.time.Seconds()*1000/n, "ms/"+unit)
	b.ReportMetric(float64(c.roundTrips)/n, "round-trips/"+unit)
}

// send stores a message, and reads its run to the end, as a page does.
func (p *bench) send(chat, id string, tools int) cost {
	url := p.url + "/chats/" + chat
	body := fmt.Sprintf(`{"kind":"message","id":%q,"text":"A sentence of ordinary length%s"}`, id, strings.Repeat("!", tools))
	p.effects.Store(0)

	start, before := time.Now(), p.roundTrips.Load()
	stored := sitetest.Post(http.DefaultClient, url+"/inputs", sitetest.Body(body))
	run := sitetest.Post(http.DefaultClient, url+"/run")
	c := cost{time.Since(start), p.roundTrips.Load() - before}

	require.NoError(p.b, stored.Err)
	require.Equal(p.b, http.StatusNoContent, stored.StatusCode)
	require.Contains(p.b, run.Text, "[DONE]")
	require.EqualValues(p.b, tools, p.effects.Load())
	return c
}

// BenchmarkStep reports the cost of a message with one tool and two model calls. It also reports the cost of
// a step, which is one more model call and tool: an eighth of the difference from a message with nine tools.
// A slow model costs more round trips, because the resume log stores its text in intervals.
func BenchmarkStep(b *testing.B) {
	for _, interval := range []time.Duration{0, 20 * time.Millisecond} {
		b.Run(fmt.Sprint("chunks=", interval), func(b *testing.B) {
			benchEach(b, interval, func(b *testing.B, p *bench) {
				var short, long cost
				for b.Loop() {
					short.add(p.send(p.newChat(), "1", 1))
					long.add(p.send(p.newChat(), "1", 9))
				}
				short.report(b, "message", 1)
				cost{long.time - short.time, long.roundTrips - short.roundTrips}.report(b, "step", 8)
			})
		})
	}
}

// BenchmarkLongChat compares a message with one tool in chats of 100 and of 1,000 entries.
func BenchmarkLongChat(b *testing.B) {
	benchEach(b, 0, func(b *testing.B, p *bench) {
		template := p.newChat()
		var lines []chatlog.Line
		for i := 0; len(lines) < 1000; i++ {
			p.send(template, fmt.Sprint("m", i), i%2) // Two messages have ten entries.
			tail, err := p.store.Read(b.Context(), benchKey(template), len(lines))
			require.NoError(b, err)
			lines = append(lines, tail.Lines...)
		}

		var short, long cost
		for b.Loop() {
			short.add(p.send(p.copyChat(lines[:100]), "last", 1))
			long.add(p.send(p.copyChat(lines[:1000]), "last", 1))
		}
		short.report(b, "message@100", 1)
		long.report(b, "message@1000", 1)
		b.ReportMetric(float64(long.time)/float64(short.time), "ratio")
	})
}

func benchKey(chat string) chatlog.Key { return chatlog.Key{Agent: "bench", User: "ann", ID: chat} }

func (p *bench) copyChat(lines []chatlog.Line) (chat string) {
	chat = p.newChat()
	last := ""
	for i, line := range lines {
		require.NoError(p.b, p.store.Write(p.b.Context(), benchKey(chat), chatlog.Write{Length: i, Last: last, Line: line}))
		last = line.Text
	}
	return chat
}
