package redislock_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/request/fingerprint"
	"github.com/reqlock/reqlock/internal/reservations"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// BenchmarkUncontended acquires and releases a free key with a Locker, with a guard, and
// with plain redsync, which has no fences and no renewal. It also reports the number of
// commands for each acquire and release.
func BenchmarkUncontended(b *testing.B) {
	b.Run("redislock", func(b *testing.B) {
		server := redistest.Start(b)
		measureLocker(b, open(b, server.Client()), server)
	})

	b.Run("guard", func(b *testing.B) { // a whole request with an empty handler
		server := redistest.Start(b)
		guard := httplock.New(open(b, server.Client()), keyfuncs.Header("X-User-ID"))
		handler := guard(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
		r := httptest.NewRequest(http.MethodPost, "/", nil)
		r.Header.Set("X-User-ID", "key")
		w := writer{httptest.NewRecorder()}
		measure(b, func() int64 { return scriptCalls(server) }, func() { handler.ServeHTTP(w, r) })
	})

	b.Run("redsync", func(b *testing.B) {
		server := redistest.Start(b)
		rs := redsync.New(goredis.NewPool(server.Client()))
		measure(b, func() int64 { return scriptCalls(server) + server.Commands("set")["set"] }, func() {
			m := rs.NewMutex("key")
			if err := m.LockContext(b.Context()); err != nil {
				b.Fatal(err)
			}
			if ok, err := m.UnlockContext(b.Context()); !ok {
				b.Fatal(err)
			}
		})
	})
}

// A writer has the same optional methods as the ResponseWriter of net/http, for which the
// guard has a fast path.
type writer struct{ *httptest.ResponseRecorder }

func (writer) FlushError() error                            { return nil }
func (writer) CloseNotify() <-chan bool                     { return nil }
func (writer) SetReadDeadline(time.Time) error              { return nil }
func (writer) SetWriteDeadline(time.Time) error             { return nil }
func (writer) EnableFullDuplex() error                      { return nil }
func (writer) Hijack() (net.Conn, *bufio.ReadWriter, error) { return nil, nil, http.ErrNotSupported }
func (w writer) ReadFrom(src io.Reader) (int64, error)      { return io.Copy(w.ResponseRecorder, src) }

// measure benchmarks pair and reports the commands per call. sent returns the number of
// commands that the client has sent so far.
func measure(b *testing.B, sent func() int64, pair func()) {
	pair() // opens connections and loads scripts
	before := sent()
	b.ReportAllocs()
	for b.Loop() {
		pair()
	}
	b.ReportMetric(float64(sent()-before)/float64(b.N), "commands/op")
}

// measureLocker benchmarks the acquire and release of a free key.
func measureLocker(b *testing.B, l *redislock.Locker, servers ...*redistest.Server) {
	measure(b, func() int64 { return scriptCalls(servers...) }, func() {
		lease, err := l.Acquire(b.Context(), "key", lock.Options{Wait: time.Second})
		if err != nil {
			b.Fatal(err)
		}
		if err := lease.Release(b.Context()); err != nil {
			b.Fatal(err)
		}
	})
}

// BenchmarkFullQueue measures the rejection of a call when 128 calls with other work are waiting.
func BenchmarkFullQueue(b *testing.B) {
	const waiters = 128
	server := redistest.Start(b)
	l := open(b, server.Client())
	options := func(message int) lock.Options {
		work := fingerprint.Digest(nil).With(fmt.Sprint(message)).Sum()
		return lock.Options{Wait: time.Hour, MaxQueue: waiters, Work: work}
	}

	acquire(b, l, "key", options(0))
	for i := range waiters {
		acquireLater(b.Context(), l, options(1+i))
	}
	awaitKeyQueued(b, server, "key", waiters)

	other := open(b, server.Client()) // has no waiters of its own, so Redis must decide
	require.NoError(b, server.Client().ConfigResetStat(b.Context()).Err())
	for b.Loop() {
		_, err := other.Acquire(b.Context(), "key", options(1+waiters))
		require.ErrorIs(b, err, lock.ErrQueueFull)
	}

	var calls, micros float64
	stat := server.Client().InfoMap(b.Context(), "commandstats").Item("Commandstats", "cmdstat_evalsha")
	_, err := fmt.Sscanf(stat, "calls=%f,usec=%f", &calls, &micros)
	require.NoError(b, err)
	b.ReportMetric(micros/calls, "redis-µs/op")
}

// BenchmarkTopologies measures two things on each Redis topology: the acquire and release
// of a free key, and the time from a release until Acquire returns in another process.
func BenchmarkTopologies(b *testing.B) {
	for _, topology := range []struct {
		name  string
		start func() (servers []*redistest.Server, process func() *redislock.Locker)
	}{
		{"single", func() ([]*redistest.Server, func() *redislock.Locker) {
			s := redistest.Start(b)
			return []*redistest.Server{s}, func() *redislock.Locker { return open(b, s.Client()) }
		}},
		{"sentinel", func() ([]*redistest.Server, func() *redislock.Locker) {
			s := redistest.StartSentinel(b)
			return s.Servers()[:1], func() *redislock.Locker { return open(b, s.Client()) }
		}},
		{"cluster", func() ([]*redistest.Server, func() *redislock.Locker) {
			c := redistest.StartCluster(b)
			return c.Masters(), func() *redislock.Locker { return open(b, c.Client()) }
		}},
		{"quorum of 3", func() ([]*redistest.Server, func() *redislock.Locker) {
			s := redistest.StartMasters(b, 3)
			return s, func() *redislock.Locker { return openQuorum(b, addrsOf(s)) }
		}},
		{"quorum of 5", func() ([]*redistest.Server, func() *redislock.Locker) {
			s := redistest.StartMasters(b, 5)
			return s, func() *redislock.Locker { return openQuorum(b, addrsOf(s)) }
		}},
	} {
		b.Run(topology.name, func(b *testing.B) {
			servers, process := topology.start()
			left, right := process(), process()
			b.Run("pair", func(b *testing.B) { measureLocker(b, left, servers...) })

			b.Run("hand-off", func(b *testing.B) {
				var took []time.Duration
				holder, waiter := left, right
				lease := acquire(b, holder, "handed", lock.Options{})
				for b.Loop() {
					next := acquireKeyLater(b.Context(), waiter, "handed", lock.Options{Wait: time.Minute})
					awaitQueueAnywhere(b.Context(), servers, "handed")

					released := time.Now()
					if err := lease.Release(b.Context()); err != nil {
						b.Fatal(err)
					}
					g := <-next
					if g.err != nil {
						b.Fatal(g.err)
					}

					took = append(took, g.at.Sub(released))
					lease, holder, waiter = g.lease, waiter, holder
				}
				_ = lease.Release(b.Context())

				slices.Sort(took)
				b.ReportMetric(float64(took[len(took)/2].Microseconds()), "µs-median/hand-off")
				b.ReportMetric(float64(took[len(took)*95/100].Microseconds()), "µs-p95/hand-off")
			})
		})
	}
}

// awaitQueueAnywhere waits until key has a waiter on a majority of the servers that have
// its lock.
func awaitQueueAnywhere(ctx context.Context, servers []*redistest.Server, key string) {
	for {
		has, waits := 0, 0
		for _, s := range servers {
			has += int(s.Client().Exists(ctx, lockKey(key)).Val())
			waits += int(s.Client().Exists(ctx, fmt.Sprintf("reqlock:{%s}:queue", key)).Val())
		}
		if has > 0 && waits > has/2 {
			return
		}
	}
}

// BenchmarkReservations reserves and settles against four limits. For comparison, "bare"
// uses a plain go-redis client to run two empty scripts with arguments of the same number
// and size.
func BenchmarkReservations(b *testing.B) {
	month := time.Now().Add(-time.Hour)
	limits := []reservations.Limit{
		manyRequests, manyTokens, manySlots,
		{Name: "tokens/month", Kind: reservations.Tokens, N: 1 << 50, Calendar: [4]time.Time{
			month.AddDate(0, -1, 0), month, month.AddDate(0, 1, 0), month.AddDate(0, 2, 0),
		}},
	}

	for _, parallel := range []int{1, 32} {
		b.Run(fmt.Sprint("quota/", parallel), func(b *testing.B) {
			server := redistest.Start(b)
			s := open(b, server.Client()).Reservations()
			measureParallel(b, server, parallel, func(subject string) error {
				r := reservationOf(10, limits...)
				if _, err := s.Reserve(b.Context(), subject, r); err != nil {
					return err
				}
				return s.Settle(b.Context(), subject, r.ID, 5)
			})
		})

		b.Run(fmt.Sprint("bare/", parallel), func(b *testing.B) {
			server := redistest.Start(b)
			bare := redis.NewScript("return {-1, 0, 1, 7200000, 10, 7200000, 1, 0, 10, 2592000000}")
			none := redis.NewScript("return 1")
			id := strings.Repeat("i", 26)
			reserve := []any{"", id, 10, 60_000, ""}
			for _, l := range limits {
				reserve = append(reserve, "r", l.Name, l.N, strings.Repeat("1", map[reservations.Kind]int{reservations.Tokens: 30}[l.Kind]))
			}

			measureParallel(b, server, parallel, func(subject string) error {
				keys := []string{"reqlock:{" + subject + "}:quota", "reqlock:{" + subject + "}:quota:held"}
				if err := bare.Run(b.Context(), server.Client(), keys, reserve...).Err(); err != nil {
					return err
				}
				return none.Run(b.Context(), server.Client(), keys, "", id, 5).Err()
			})
		})
	}
}

// measureParallel benchmarks pair with the given parallelism. Each goroutine has its own
// subject.
func measureParallel(b *testing.B, server *redistest.Server, parallel int, pair func(subject string) error) {
	for range 2 { // loads the scripts
		if err := pair("warm"); err != nil {
			b.Fatal(err)
		}
	}

	var subjects atomic.Int64
	before := scriptCalls(server)
	b.ReportAllocs()
	b.SetParallelism(parallel)
	b.ResetTimer()

	b.RunParallel(func(pb *testing.PB) {
		subject := fmt.Sprint("subject", subjects.Add(1))
		for pb.Next() {
			if err := pair(subject); err != nil {
				b.Error(err)
				return
			}
		}
	})

	b.StopTimer()
	b.ReportMetric(float64(scriptCalls(server)-before)/float64(b.N), "commands/op")
}
