package middleware_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// stopsWithin is for a handler that is to stop, or start.
const stopsWithin = 5 * time.Second

// A stoppable handler says who runs, and runs until it is to stop, or its test is done.
type stoppable struct {
	t       *testing.T
	running atomic.Int32
	began   chan string // bodies
	over    chan struct{}
	end     func() // closes it
}

func (h *stoppable) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	assert.EqualValues(h.t, 1, h.running.Add(1), "handlers that run")
	defer h.running.Add(-1)
	body, _ := io.ReadAll(r.Body)
	if r.Header.Get("X-Speaks") != "" {
		_, _ = w.Write(body)
		_ = http.NewResponseController(w).Flush()
	}
	select {
	case h.began <- string(body):
	case <-h.over:
	}
	select {
	case <-r.Context().Done():
	case <-h.over:
		_, _ = io.WriteString(w, " is done")
	}
}

func newStoppable(t *testing.T) *stoppable {
	h := &stoppable{t: t, began: make(chan string), over: make(chan struct{})}
	h.end = sync.OnceFunc(func() { close(h.over) })
	return h
}

// until is a handler that takes as long as that to stop.
func (h *stoppable) until(stops <-chan struct{}) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h.ServeHTTP(w, r)
		select {
		case <-stops:
		case <-h.over:
		}
	})
}

// starts waits for the handler of a request with this body.
func (h *stoppable) starts(body string) {
	h.t.Helper()
	select {
	case who := <-h.began:
		require.Equal(h.t, body, who)
	case <-time.After(stopsWithin):
		require.FailNow(h.t, "the handler does not start", body)
	}
}

// servers starts so many whose requests interrupt each other. Their TTL is such that a
// handler hears of that by its next renewal too late.
func (h *stoppable) servers(n int, handler http.Handler, grace time.Duration, opts ...middleware.Option) (urls []string) {
	t := h.t
	server := redistest.Start(t)
	for range n {
		locks := onRedis(t, server)
		own := append([]middleware.Option{middleware.WithInterrupt(grace), middleware.WithJoin(join.New(locks)), middleware.WithTTL(time.Minute)}, opts...)
		g, err := middleware.NewGuard(locks, user, own...)
		require.NoError(t, err)
		urls = append(urls, h.server(g, handler))
	}
	return urls
}

// server starts one that a failed test does not wait for.
func (h *stoppable) server(g *middleware.Guard, handler http.Handler) (url string) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { g.Serve(w, r, handler) }))
	h.t.Cleanup(func() { h.end(); s.Close() })
	return s.URL
}

func onRedis(t *testing.T, server *redistest.Server) *redislock.Locker {
	client := redis.NewClient(&redis.Options{Addr: server.Addr()})
	t.Cleanup(func() { _ = client.Close() })
	locks, err := redislock.New(client, redislock.WithTimeout(testkit.LongTimeout))
	require.NoError(t, err)
	t.Cleanup(func() { _ = locks.Close() })
	return locks
}

type outcome struct {
	status int
	body   string
	err    error
}

func (o outcome) survived() bool { return o.err == nil && o.status == http.StatusOK }

func sendTo(ctx context.Context, url, body string, speaks bool) <-chan outcome {
	came := make(chan outcome, 1)
	go func() {
		ctx, cancel := context.WithTimeout(ctx, 4*stopsWithin)
		defer cancel()
		r, _ := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(body))
		r.Header.Set("X-User-ID", "u1")
		if speaks {
			r.Header.Set("X-Speaks", "yes")
		}
		resp, err := http.DefaultClient.Do(r)
		if err != nil {
			came <- outcome{err: err}
			return
		}
		defer resp.Body.Close()
		text, err := io.ReadAll(resp.Body)
		came <- outcome{resp.StatusCode, string(text), err}
	}()
	return came
}

// Each newer request ends the one before, in whatever process that is: it ends visibly, and
// never do two run.
func TestThousandInterrupts(t *testing.T) {
	h := newStoppable(t)
	urls := h.servers(3, h, stopsWithin)
	var before <-chan outcome
	for i := range 1000 {
		body := fmt.Sprint("message ", i)
		speaks := i%2 == 0
		now := sendTo(t.Context(), urls[rand.N(len(urls))], body, speaks)
		h.starts(body)
		if before != nil {
			got := <-before
			if speaks { // the one before did not
				require.Equal(t, http.StatusConflict, got.status, "%v", got)
			} else {
				require.Error(t, got.err, "%v", got)
			}
		}
		before = now
	}
	h.end()
	require.True(t, (<-before).survived())
}

// A handler that does not stop keeps its key: the newer request is turned away.
func TestInterruptInVain(t *testing.T) {
	const grace = 300 * time.Millisecond
	h := newStoppable(t)
	stubborn := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h.ServeHTTP(w, r.WithContext(context.WithoutCancel(r.Context())))
	})
	urls := h.servers(2, stubborn, grace)
	first := sendTo(t.Context(), urls[0], "first", false)
	h.starts("first")
	start := time.Now()
	got := <-sendTo(t.Context(), urls[1], "second", false)
	assert.Equal(t, http.StatusTooManyRequests, got.status)
	assert.GreaterOrEqual(t, time.Since(start), grace)
	assert.Less(t, time.Since(start), grace+time.Second)
	h.end()
	<-first
}

// Equal requests do not end each other: without a Sharer one waits for the other.
func TestEqualAreNotInterrupted(t *testing.T) {
	for _, locks := range []string{"memlock", "redislock"} {
		t.Run(locks, func(t *testing.T) {
			h := newStoppable(t)
			var l lock.Locker = memlock.New()
			if locks == "redislock" {
				l = onRedis(t, redistest.Start(t))
			}
			g, err := middleware.NewGuard(l, user, middleware.WithInterrupt(stopsWithin), middleware.WithWait(stopsWithin))
			require.NoError(t, err)
			url := h.server(g, h)
			first := sendTo(t.Context(), url, "hello", false)
			h.starts("hello")
			equal := sendTo(t.Context(), url, "hello", false)
			select {
			case <-equal:
				require.FailNow(t, "it does not wait")
			case who := <-h.began:
				require.FailNow(t, "two run", who)
			case <-time.After(300 * time.Millisecond):
			}
			another := sendTo(t.Context(), url, "other", false)
			require.Equal(t, http.StatusConflict, (<-first).status)
			require.Eventually(t, func() bool { // the equal one may come first, and is then ended, too
				select {
				case who := <-h.began:
					return who == "other"
				default:
					return false
				}
			}, stopsWithin, time.Millisecond)
			require.Contains(t, []int{http.StatusConflict, 0}, statusNow(equal))
			h.end()
			require.True(t, (<-another).survived())
		})
	}
}

// statusNow is that of a response that has come; 0: none has.
func statusNow(came <-chan outcome) int {
	select {
	case o := <-came:
		return o.status
	default:
		return 0
	}
}

// What can't be read ahead makes a request unlike all others.
func TestUnreadBodiesInterrupt(t *testing.T) {
	h := newStoppable(t)
	urls := h.servers(2, h, stopsWithin, middleware.WithMaxBody(4))
	first := sendTo(t.Context(), urls[0], "too long", false)
	h.starts("too long")
	second := sendTo(t.Context(), urls[1], "too long", false)
	h.starts("too long")
	require.Equal(t, http.StatusConflict, (<-first).status)
	h.end()
	require.True(t, (<-second).survived())
}

// Of several that come while one stops, the newest stays, and those before it are told
// that they were interrupted, without having run.
func TestNewestStays(t *testing.T) {
	h := newStoppable(t)
	stops := make(chan struct{})
	slow := h.until(stops)
	urls := h.servers(3, slow, stopsWithin)
	first := sendTo(t.Context(), urls[0], "0", false)
	h.starts("0")
	second := sendTo(t.Context(), urls[1], "1", false)
	require.Eventually(t, func() bool { return h.running.Load() == 0 }, stopsWithin, time.Millisecond) // it was told to stop
	third := sendTo(t.Context(), urls[2], "2", false)
	require.Equal(t, http.StatusConflict, (<-second).status)
	close(stops)
	require.Equal(t, http.StatusConflict, (<-first).status)
	h.starts("2")
	h.end()
	require.True(t, (<-third).survived())
}

// The newest stays also where some of them are equal: those wait for each other, and not for
// a newer one that is not.
func TestNewestStaysAmongEqual(t *testing.T) {
	for _, redis := range []bool{false, true} {
		for _, bodies := range [][3]string{{"a", "a", "b"}, {"a", "b", "a"}} {
			t.Run(fmt.Sprint(bodies, redis), func(t *testing.T) {
				h := newStoppable(t)
				stops := make(chan struct{})
				slow := h.until(stops)
				var l lock.Locker = memlock.New()
				if redis {
					l = onRedis(t, redistest.Start(t))
				}
				g, err := middleware.NewGuard(l, user, middleware.WithInterrupt(stopsWithin), middleware.WithWait(stopsWithin))
				require.NoError(t, err)
				url := h.server(g, slow)
				var came [3]<-chan outcome
				for i, body := range bodies {
					came[i] = sendTo(t.Context(), url, body, false)
					if i == 0 {
						h.starts(body)
					} else {
						time.Sleep(200 * time.Millisecond) // until it waits
					}
				}
				require.Zero(t, h.running.Load(), "the first was told to stop")
				close(stops)
				require.Equal(t, http.StatusConflict, (<-came[0]).status)
				require.Equal(t, http.StatusConflict, (<-came[1]).status)
				h.starts(bodies[2])
				h.end()
				require.True(t, (<-came[2]).survived())
			})
		}
	}
}

// A request that gets its key while a newer one waits does not run at all.
func TestInterruptedBeforeItBegins(t *testing.T) {
	h := newStoppable(t)
	stops := make(chan struct{})
	slow := h.until(stops)
	locks := memlock.New() // which tells a caller only then
	g, err := middleware.NewGuard(locks, user, middleware.WithInterrupt(stopsWithin))
	require.NoError(t, err)
	url := h.server(g, slow)
	inLine := func(n int) {
		require.Eventually(t, func() bool {
			_, err := locks.Acquire(t.Context(), "u1", lock.Options{Wait: time.Millisecond, MaxQueue: n})
			return errors.Is(err, lock.ErrQueueFull)
		}, stopsWithin, time.Millisecond)
	}
	first := sendTo(t.Context(), url, "0", false)
	h.starts("0")
	second := sendTo(t.Context(), url, "1", false)
	inLine(1)
	third := sendTo(t.Context(), url, "2", false)
	inLine(2)
	close(stops)
	require.Equal(t, http.StatusConflict, (<-first).status)
	require.Equal(t, http.StatusConflict, (<-second).status)
	h.starts("2")
	h.end()
	require.True(t, (<-third).survived())
}

func TestWithInterruptRefuses(t *testing.T) {
	for _, grace := range []time.Duration{0, -time.Second, time.Microsecond} {
		_, err := middleware.NewGuard(memlock.New(), user, middleware.WithInterrupt(grace))
		require.ErrorContains(t, err, "WithInterrupt")
	}
}
