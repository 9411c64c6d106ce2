package redislock_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/internal/redis/redisconn"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// patience is the timeout for an event that must happen, even on a slow machine.
const patience = 10 * time.Second

// soon is the time in which a waiter must get a grant message, even on a busy machine.
// With longTTL, finding the grant by polling takes much longer.
const soon = 2 * time.Second

const longTTL = time.Minute // longer than any test, so no lock expires

// errCancelled is the cause with which tests cancel a context.
var errCancelled = errors.New("cancelled by the test")

// lockKey returns the Redis key of a lock. key must not need escaping.
func lockKey(key string) string { return "reqlock:{" + key + "}:lock" }

var discardEvents = redislock.WithObserver(func(context.Context, lock.Event) {})

// Lockers in tests have a long timeout, so that a busy machine does not look like an
// outage. A test that needs a command to time out passes defaultTimeout.
var (
	longTimeout    = redislock.WithTimeout(patience)
	defaultTimeout = redislock.WithTimeout(redisconn.DefaultTimeout)
)

// open returns a Locker that is closed when the test ends. Unless opts override it, the
// Locker has a long timeout and discards its events.
func open(t testing.TB, client redis.UniversalClient, opts ...redislock.Option) *redislock.Locker {
	t.Helper()
	l, err := redislock.New(client, append([]redislock.Option{discardEvents, longTimeout}, opts...)...)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	return l
}

// openQuorum returns a Locker on several servers that is closed when the test ends.
func openQuorum(t testing.TB, addrs []string, opts ...redislock.Option) *redislock.Locker {
	t.Helper()
	clients := make([]redis.UniversalClient, len(addrs))
	for i, addr := range addrs {
		clients[i] = dial(t, addr)
	}
	l, err := redislock.NewQuorum(clients, append([]redislock.Option{discardEvents, longTimeout}, opts...)...)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	return l
}

// openWarm opens a Locker through the proxy and waits for its background dials. A cut during
// one of them would be a failed dial, which the Locker reports as an outage.
func openWarm(t *testing.T, b backend, opts ...redislock.Option) *redislock.Locker {
	t.Helper()
	pings := b.Commands("ping")["ping"]
	l := open(t, dial(t, b.proxy.Addr()), opts...)
	release(t, acquire(t, l, "warm", lock.Options{}))
	eventually(t, func() bool { return b.Commands("ping")["ping"] >= pings+2 })
	return l
}

// awaitWarm waits for the background dials of the first Lockers of the servers. See openWarm.
func awaitWarm(t *testing.T, lockers int64, servers ...*redistest.Server) {
	t.Helper()
	for _, server := range servers {
		infos := lockers
		eventually(t, func() bool {
			calls := server.Commands("ping", "info")
			warm := calls["ping"] >= 2*lockers && calls["info"] >= infos
			infos++ // Commands sends INFO too.
			return warm
		})
	}
}

// newClient returns a client that is closed when the test ends.
func newClient(t testing.TB, o *redis.Options) *redis.Client {
	client := redis.NewClient(o)
	t.Cleanup(func() { _ = client.Close() })
	return client
}

func dial(t testing.TB, addr string) *redis.Client { return dialPool(t, addr, 0) }

// dialPool returns a client with the given pool size. A size of 0 selects the default.
func dialPool(t testing.TB, addr string, size int) *redis.Client {
	return newClient(t, &redis.Options{Addr: addr, PoolSize: size})
}

// clientWithDialer returns a client that opens its connections with dial.
func clientWithDialer(t *testing.T, poolSize int, dial func(context.Context) (net.Conn, error)) *redis.Client {
	return newClient(t, &redis.Options{
		PoolSize: poolSize,
		Dialer:   func(ctx context.Context, _, _ string) (net.Conn, error) { return dial(ctx) },
	})
}

func acquire(t testing.TB, l lock.Locker, key string, o lock.Options) lock.Lease {
	t.Helper()
	lease, err := l.Acquire(t.Context(), key, o)
	require.NoError(t, err)
	return lease
}

func release(t testing.TB, lease lock.Lease) {
	t.Helper()
	require.NoError(t, lease.Release(t.Context()))
}

// acquireMany concurrently acquires and releases n different keys, and asserts that every
// call succeeds.
func acquireMany(t *testing.T, l lock.Locker, n int) {
	t.Helper()
	var all sync.WaitGroup
	for i := range n {
		all.Go(func() {
			lease, err := l.Acquire(t.Context(), fmt.Sprint("key", i), lock.Options{Wait: patience})
			if assert.NoError(t, err) {
				assert.NoError(t, lease.Release(t.Context()))
			}
		})
	}
	all.Wait()
}

// tryFree reports whether a free key can be acquired and released.
func tryFree(t *testing.T, l *redislock.Locker) bool {
	lease, err := l.Acquire(t.Context(), "free", lock.Options{TTL: outageTTL})
	return err == nil && assert.NoError(t, lease.Release(t.Context()))
}

// awaitAcquire retries until l can acquire and release key, which must happen within d.
func awaitAcquire(t testing.TB, l lock.Locker, key string, o lock.Options, d time.Duration) {
	t.Helper()
	require.Eventually(t, func() bool {
		lease, err := l.Acquire(t.Context(), key, o)
		return err == nil && assert.NoError(t, lease.Release(t.Context()))
	}, d, time.Millisecond)
}

// awaitEnd waits until the lease ends, and returns the cause.
func awaitEnd(t testing.TB, lease lock.Lease) error {
	t.Helper()
	select {
	case <-lease.Context().Done():
		return context.Cause(lease.Context())
	case <-time.After(patience):
		require.Fail(t, "the lease did not end")
		return nil
	}
}

// requireAlive requires that the lease does not end within d.
func requireAlive(t *testing.T, lease lock.Lease, d time.Duration) {
	t.Helper()
	select {
	case <-lease.Context().Done():
	case <-time.After(d):
	}
	require.NoError(t, context.Cause(lease.Context()), "the lease ended")
}

func requireUnavailable(t testing.TB, err error, took time.Duration) {
	t.Helper()
	require.ErrorIs(t, err, lock.ErrUnavailable)
	require.NotErrorIs(t, err, lock.ErrBusy)
	require.NotErrorIs(t, err, context.DeadlineExceeded, "the caller's deadline has not passed")
	assert.Less(t, took, time.Second)
}

// requireAcquireFails requires that Acquire returns ErrUnavailable within a second, and returns
// the error.
func requireAcquireFails(t *testing.T, l lock.Locker, key string, o lock.Options) error {
	t.Helper()
	watch := testkit.StartStopwatch()
	_, err := l.Acquire(t.Context(), key, o)
	requireUnavailable(t, err, watch.Stop())
	return err
}

// A grant is the result of a background Acquire, and the time of its return.
type grant struct {
	lease lock.Lease
	err   error
	at    time.Time
}

// acquireLater acquires "key" in the background.
func acquireLater(ctx context.Context, l *redislock.Locker, o lock.Options) <-chan grant {
	return acquireKeyLater(ctx, l, "key", o)
}

func acquireKeyLater(ctx context.Context, l *redislock.Locker, key string, o lock.Options) <-chan grant {
	grants := make(chan grant, 1)
	go func() {
		lease, err := l.Acquire(ctx, key, o)
		grants <- grant{lease, err, time.Now()}
	}()
	return grants
}

// requireGranted waits at most d for a lease.
func requireGranted(t *testing.T, grants <-chan grant, d time.Duration) lock.Lease {
	t.Helper()
	select {
	case g := <-grants:
		require.NoError(t, g.err)
		require.NoError(t, context.Cause(g.lease.Context()))
		return g.lease
	case <-time.After(d):
		require.Fail(t, "the lock was not granted", "within %v", d)
		return nil
	}
}

// releaseUnlessCancelled checks a call that was cancelled while it was being granted. The
// call must return either a lease, which is then released, or the cause of the
// cancellation.
func releaseUnlessCancelled(t *testing.T, g grant, cause error) {
	t.Helper()
	if g.err == nil {
		release(t, g.lease)
	} else {
		require.ErrorIs(t, g.err, cause)
	}
}

// enqueue starts a call for "key" on l, and returns when that call is queued in Redis
// behind n others.
func enqueue(ctx context.Context, t *testing.T, server *redistest.Server, l *redislock.Locker, n int, o lock.Options) <-chan grant {
	t.Helper()
	if o.Wait == 0 {
		o.Wait = time.Minute
	}
	grants := acquireLater(ctx, l, o)
	awaitQueue(t, server, n+1)
	return grants
}

// enqueueBehind starts a second call for "key" on l, which already holds or waits for that key.
func enqueueBehind(ctx context.Context, t *testing.T, l *redislock.Locker, o lock.Options) <-chan grant {
	t.Helper()
	grants := acquireLater(ctx, l, o)
	awaitAhead(t, l, 2)
	return grants
}

// awaitQueue waits until Redis has n subscribed waiters for "key".
func awaitQueue(t *testing.T, server *redistest.Server, n int) {
	t.Helper()
	require.Eventually(t, func() bool { return waiting(t, server) == n }, patience, time.Millisecond)
}

func waiting(t *testing.T, server *redistest.Server) (n int) {
	for _, entry := range server.Client().HVals(t.Context(), "reqlock:{key}:entries").Val() {
		if strings.Contains(entry, "inbox:") {
			n++
		}
	}
	return n
}

// awaitKeyQueued waits until Redis has n waiters for key.
func awaitKeyQueued(t testing.TB, server *redistest.Server, key string, n int64) {
	t.Helper()
	require.Eventually(t, func() bool {
		return server.Client().ZCard(t.Context(), "reqlock:{"+key+"}:queue").Val() == n
	}, patience, time.Millisecond)
}

// awaitAhead waits until n callers of l hold "key" or wait for it.
func awaitAhead(t *testing.T, l *redislock.Locker, n int) {
	t.Helper()
	require.Eventually(t, func() bool {
		_, err := l.Acquire(t.Context(), "key", lock.Options{})
		busy, ok := errors.AsType[*lock.BusyError](err)
		return ok && busy.Ahead == n
	}, patience, time.Millisecond)
}

// scriptCalls returns the number of scripts that the servers have run.
func scriptCalls(servers ...*redistest.Server) (n int64) {
	for _, s := range servers {
		for _, calls := range s.Commands("evalsha", "eval") {
			n += calls
		}
	}
	return n
}

// reads returns the number of socket reads that the server has done.
func reads(t *testing.T, server *redistest.Server) int64 {
	t.Helper()
	stats, err := server.Client().InfoMap(t.Context(), "stats").Result()
	require.NoError(t, err)
	n, err := strconv.ParseInt(stats["Stats"]["total_reads_processed"], 10, 64)
	require.NoError(t, err)
	return n
}

// isAcquire and isLeave recognise a script by the KEYS and ARGV that its header documents.
func isAcquire(c redistest.Call) bool {
	return c.Args[2] == "6" && len(c.Args) >= 17 && slices.Contains([]string{"try", "wait", "poll"}, c.Args[11])
}
func isLeave(c redistest.Call) bool { return c.Args[2] == "5" }

// tokenOf returns the token argument of a script call.
func tokenOf(c redistest.Call) string {
	keys, _ := strconv.Atoi(c.Args[2])
	return c.Args[3+keys]
}

// receive returns the next value from the channel, or fails the test after a timeout.
func receive[T any](t *testing.T, from <-chan T) T {
	t.Helper()
	select {
	case v := <-from:
		return v
	case <-time.After(patience):
		require.Fail(t, "timed out waiting for a result")
		return *new(T)
	}
}

// eventually polls until condition returns true.
func eventually(t *testing.T, condition func() bool) {
	t.Helper()
	require.Eventually(t, condition, patience, 10*time.Millisecond)
}

// workers is the number of goroutines that each uses.
const workers = 64

// each calls do for 0 to n-1 on several goroutines. It stops early if the test fails.
func each(t *testing.T, n int, do func(i int)) {
	var all sync.WaitGroup
	for first := range min(n, workers) {
		all.Go(func() {
			for i := first; i < n && !t.Failed(); i += workers {
				do(i)
			}
		})
	}
	all.Wait()
}

// repeats returns how often a test repeats a race: n times in the full tier, and a
// fifth of that in the default tier.
func repeats(n int) int {
	if testkit.Full {
		return n
	}
	return (n + 4) / 5
}

func splitLines(s string) []string { return strings.Split(strings.TrimSpace(s), "\n") }
