//go:build full && !premerge

package redislock_test

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// maxRelease is longer than the Locker's time limit for a release. Most of it is a margin
// for a slow machine with thousands of runnable goroutines.
const maxRelease = 3 * time.Second

// requireOnlyFences requires that only fence counters remain after all leases have been
// released. The counters must expire within the TTL plus a minute.
func requireOnlyFences(t *testing.T, server *redistest.Server, ttl time.Duration) {
	t.Helper()
	require.Empty(t, server.Keys("*}:[^f]*"), "keys other than fences remain")

	var ttls []*redis.DurationCmd
	_, err := server.Client().Pipelined(t.Context(), func(p redis.Pipeliner) error {
		for _, name := range server.Keys("*") {
			ttls = append(ttls, p.PTTL(t.Context(), name))
		}
		return nil
	})
	require.NoError(t, err)

	for _, left := range ttls {
		const expired = -2 // expired after it was listed; -1 means that a key never expires
		if left.Val() != expired {
			require.Positive(t, left.Val(), left)
			require.LessOrEqual(t, left.Val(), ttl+time.Minute, left)
		}
	}
}

// timedLocker records how long its releases take.
type timedLocker struct {
	lock.Locker
	releases *slowest
}

func (l timedLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	lease, err := l.Locker.Acquire(ctx, key, o)
	if err != nil {
		return nil, err
	}
	return timedLease{lease, l.releases}, nil
}

type timedLease struct {
	lock.Lease
	releases *slowest
}

func (l timedLease) Release(ctx context.Context) error {
	start := time.Now()
	defer func() { l.releases.record(time.Since(start)) }()
	return l.Lease.Release(ctx)
}

// slowest records the maximum of several durations.
type slowest struct {
	mu   sync.Mutex
	time time.Duration
}

func (s *slowest) record(d time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.time = max(s.time, d)
}

func (s *slowest) get() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.time
}

func (s *slowest) String() string { return s.get().String() }

// A footprint is the resource use of the idle process.
type footprint struct {
	heap       int64 // bytes
	goroutines int
}

// fewGoroutines allows for goroutines that are about to exit or to send a command. It is
// far below any count that grows with the load.
const fewGoroutines = 100

func measureFootprint() footprint {
	// Only the second collection frees the contents of a sync.Pool.
	runtime.GC()
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return footprint{int64(m.HeapAlloc), runtime.NumGoroutine()}
}

// requireFlat requires that the heap has grown by less than bytes, and that no goroutines
// have leaked. Each new connection adds 64 KiB of buffers.
func (f footprint) requireFlat(t *testing.T, before footprint, bytes int64) {
	t.Helper()
	t.Logf("heap %d KiB, %d before; %d goroutines, %d before", f.heap>>10, before.heap>>10, f.goroutines, before.goroutines)
	require.Less(t, f.heap, before.heap+bytes)
	require.LessOrEqual(t, f.goroutines, before.goroutines+fewGoroutines)
}

// Renewal needs no goroutine per lease, and keeps up while the Locker serves other calls.
func TestTenThousandLeasesAreRenewedByOneScheduler(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}

	const (
		held  = 10_000
		ttl   = lock.DefaultTTL
		burst = 5 * time.Second
		quiet = ttl + time.Second // a lease that was not renewed since the burst is lost by then
	)

	server := redistest.Start(t)
	events := make(chan lock.Event, 1) // must stay empty
	var releases slowest
	l := timedLocker{open(t, server.Client(), redislock.WithObserver(func(_ context.Context, e lock.Event) {
		select {
		case events <- e:
		default:
		}
	})), &releases}
	release(t, acquire(t, l, "warm", lock.Options{}))

	before := runtime.NumGoroutine()
	leases := make([]lock.Lease, held)
	each(t, held, func(i int) {
		lease, err := l.Acquire(t.Context(), fmt.Sprint("key", i), lock.Options{Wait: patience})
		assert.NoError(t, err)
		leases[i] = lease
	})
	require.False(t, t.Failed())
	require.LessOrEqual(t, runtime.NumGoroutine(), before+fewGoroutines)

	var pairs atomic.Int32
	over := time.Now().Add(burst)
	each(t, workers, func(i int) {
		for time.Now().Before(over) {
			lease, err := l.Acquire(t.Context(), fmt.Sprint("other", i), lock.Options{Wait: patience})
			if !assert.NoError(t, err) || !assert.NoError(t, lease.Release(t.Context())) {
				return
			}
			pairs.Add(1)
		}
	})

	start, sent, read := time.Now(), server.Commands("evalsha")["evalsha"], reads(t, server)
	requireNoEvent(t, events, quiet)
	took, renewed := time.Since(start), server.Commands("evalsha")["evalsha"]-sent
	read = reads(t, server) - read

	t.Logf("%d other leases in %v; then %d renewals in %v, in %d socket reads", pairs.Load(), burst, renewed, took, read)
	assert.LessOrEqual(t, float64(renewed)/held, 1+float64(took)/float64(ttl/3), "more often than at a third of the TTL")
	assert.Less(t, read, renewed/10, "renewals must be batched")
	require.LessOrEqual(t, runtime.NumGoroutine(), before+fewGoroutines)
	for _, lease := range leases {
		require.NoError(t, context.Cause(lease.Context()), lease.Key())
	}

	each(t, held, func(i int) { assert.NoError(t, leases[i].Release(t.Context())) })
	t.Logf("slowest release %v", &releases)
	assert.Less(t, releases.get(), maxRelease)
	requireNoEvent(t, events, 0)
	requireOnlyFences(t, server, ttl)
}

func requireNoEvent(t *testing.T, events <-chan lock.Event, within time.Duration) {
	t.Helper()
	over := time.NewTimer(within)
	defer over.Stop()

	var event lock.Event
	select {
	case event = <-events:
	case <-over.C:
		select {
		case event = <-events:
		default:
		}
	}
	require.Nil(t, event)
}

// Latency does not limit the number of leases, and long leases do not delay the renewal of
// a short one.
func TestManyLeasesAreRenewedOverASlowLink(t *testing.T) {
	b := startBackend(t)
	seen := new(guardtest.Events)
	l := open(t, dial(t, b.proxy.Addr()), redislock.WithObserver(seen.Observe))
	const ttl = 6 * time.Second
	leases := make([]lock.Lease, 2000)
	each(t, len(leases), func(i int) {
		lease, err := l.Acquire(t.Context(), fmt.Sprint("key", i), lock.Options{TTL: ttl})
		assert.NoError(t, err)
		leases[i] = lease
	})
	require.False(t, t.Failed())

	b.proxy.Delay(25 * time.Millisecond)
	short := acquire(t, l, "short", lock.Options{TTL: time.Second})
	requireAlive(t, short, 2*ttl)
	require.Empty(t, seen.All())

	b.proxy.Delay(0)
	each(t, len(leases), func(i int) { assert.NoError(t, leases[i].Release(t.Context())) })
	release(t, short)
}
