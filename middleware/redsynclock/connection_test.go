package redsynclock_test

import (
	"context"
	"net"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// openWithConnections returns a Locker that has n connections through a proxy. Its later
// connections bypass the proxy, so a fault of the proxy hits only the open ones.
func openWithConnections(t *testing.T, n int64, opts ...redsynclock.Option) (*redsynclock.Locker, *redistest.Server, *redistest.Proxy) {
	srv := redistest.Start(t)
	proxy := redistest.NewProxy(t, srv.Addr())
	proxy.Delay(5 * time.Millisecond)
	var dials atomic.Int64
	var bypass atomic.Bool
	defer bypass.Store(true)
	l := open(t, dialWith(t, &redis.Options{Addr: srv.Addr(), Dialer: func(ctx context.Context, network, addr string) (net.Conn, error) {
		dials.Add(1)
		if !bypass.Load() {
			addr = proxy.Addr()
		}
		return new(net.Dialer).DialContext(ctx, network, addr)
	}}), opts...)
	for start := time.Now(); dials.Load() < n; {
		require.Less(t, time.Since(start), patience, "the Locker must open more connections")
		concurrently(int(n), func(i int) {
			time.Sleep(time.Duration(i) * time.Millisecond)
			assert.NoError(t, lockOnce(t, l, strconv.Itoa(i)))
		})
	}
	return l, srv, proxy
}

func TestCallDoesNotWaitForAnEarlierRoundTrip(t *testing.T) {
	t.Parallel()
	l, srv, proxy := openWithConnections(t, 1, redsynclock.WithTimeout(time.Hour))
	proxy.DropReplies(true)
	first := make(chan error, 1)
	go func() { first <- lockOnce(t, l, "first") }()
	require.Eventually(t, func() bool { return len(srv.Keys(prefix+"first")) == 1 }, patience, time.Millisecond)

	go func() { assert.NoError(t, lockOnce(t, l, "second")); proxy.CutAll() }()
	select {
	case err := <-first:
		require.NoError(t, err)
	case <-time.After(patience):
		require.Fail(t, "the second call waits for the reply to the first")
	}
}

func TestAcquireThatArrivesAfterItsReleaseLeavesNoKey(t *testing.T) {
	t.Parallel()
	l, srv, proxy := openWithConnections(t, 1)
	scripts := func() int64 { return srv.Commands("evalsha")["evalsha"] }
	before := scripts()
	proxy.Hold(true)
	require.ErrorIs(t, lockOnce(t, l, "key"), lock.ErrUnavailable)
	require.Eventually(t, func() bool { return scripts() >= before+2 }, patience, time.Millisecond, "both clean-ups arrive")

	proxy.Hold(false)
	require.Eventually(t, func() bool { return len(srv.Keys("*key}:reqlock-fence")) == 1 }, patience, time.Millisecond, "the acquire arrives")
	hold(t, open(t, dial(t, srv.Addr())), "key")
}

func TestClosedConnectionsFailNoRequest(t *testing.T) {
	t.Parallel()
	l, _, proxy := openWithConnections(t, 6)
	proxy.CutAll()
	require.NoError(t, lockOnce(t, l, "key"))
}

// A login that began before the connections were closed must not use up a call's repetition.
func TestLoginFromBeforeAFailureFailsNoRequest(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	proxy := redistest.NewProxy(t, srv.Addr())
	var dials atomic.Int64
	dialling, cut := make(chan struct{}), make(chan struct{})
	l := open(t, dialWith(t, &redis.Options{Addr: srv.Addr(), Dialer: func(ctx context.Context, network, addr string) (net.Conn, error) {
		switch dials.Add(1) {
		case 1:
			addr = proxy.Addr()
		case 2:
			close(dialling)
			<-cut
			return nil, net.ErrClosed
		}
		return new(net.Dialer).DialContext(ctx, network, addr)
	}}), redsynclock.WithTimeout(time.Hour))
	require.NoError(t, lockOnce(t, l, "warm-up"))

	proxy.DropReplies(true)
	first, second := make(chan error, 1), make(chan error, 1)
	go func() { first <- lockOnce(t, l, "first") }()
	require.Eventually(t, func() bool { return len(srv.Keys(prefix+"first")) == 1 }, patience, time.Millisecond)
	go func() { second <- lockOnce(t, l, "second") }()
	<-dialling
	proxy.CutAll()
	time.Sleep(100 * time.Millisecond) // The test passes with either order, but this one shows the fault.
	close(cut)
	assert.NoError(t, <-first)
	<-second // This call has waited only for the failed login, so it can fail.
}

func TestSilentConnectionsFailOneRequestAtMost(t *testing.T) {
	t.Parallel()
	l, _, proxy := openWithConnections(t, 6)
	const ttl = 4 * time.Second
	lease, err := l.Acquire(t.Context(), "running", lock.Options{TTL: ttl})
	require.NoError(t, err)

	proxy.BlackHole(true)
	end := time.Now().Add(ttl)
	_ = lockOnce(t, l, "key")
	for ; time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
		require.NoError(t, lockOnce(t, l, "key"))
	}
	assert.NoError(t, lease.Release(t.Context()))
}

// wrapper hides the type of a client from the Locker.
type wrapper struct{ redis.UniversalClient }

func TestSlowLoginOutlastsTheFirstRequest(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t, "user app on >secret ~* +@all")
	clients := dialWith(t, &redis.Options{Addr: srv.Addr(), CredentialsProviderContext: func(ctx context.Context) (string, string, error) {
		base.SleepOrWake(ctx, 700*time.Millisecond, t.Context().Done()) // an abandoned login must not outlast the test
		return "app", "secret", ctx.Err()
	}})
	holdAfterOutage(t, open(t, clients), "plain")
	holdAfterOutage(t, open(t, []redis.UniversalClient{wrapper{clients[0]}}), "wrapped")
}

func TestWrongPasswordCausesFewDials(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t, "user app on >secret ~* +@all")
	var logins atomic.Int64
	l := open(t, dialWith(t, &redis.Options{Addr: srv.Addr(), CredentialsProvider: func() (string, string) {
		logins.Add(1)
		return "app", "wrong"
	}}))
	start := time.Now()
	concurrently(100, func(i int) { assert.ErrorContains(t, lockOnce(t, l, strconv.Itoa(i)), "WRONGPASS") })
	time.Sleep(time.Second)
	assert.Less(t, float64(logins.Load())/time.Since(start).Seconds(), 20.0, "dials per second")
}

func TestClosedPortIsNamedAsTheCause(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	srv.Kill()
	var events guardtest.Events
	l := open(t, dial(t, srv.Addr()), redsynclock.WithObserver(events.Observe))
	require.ErrorIs(t, lockOnce(t, l, "key"), lock.ErrUnavailable)
	assert.ErrorContains(t, guardtest.Of[lock.BackendFailed](&events)[0].Err, "connection refused")
}

// pipelineCounter is a go-redis hook.
type pipelineCounter struct{ atomic.Int64 }

func (*pipelineCounter) DialHook(next redis.DialHook) redis.DialHook          { return next }
func (*pipelineCounter) ProcessHook(next redis.ProcessHook) redis.ProcessHook { return next }

func (c *pipelineCounter) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return func(ctx context.Context, cmds []redis.Cmder) error {
		c.Add(1)
		return next(ctx, cmds)
	}
}

func TestConcurrentCallsShareRoundTripsButNotErrors(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	require.NoError(t, srv.Client().HSet(t.Context(), prefix+"7", "field", "value").Err())
	proxy := redistest.NewProxy(t, srv.Addr())
	proxy.Delay(20 * time.Millisecond)
	clients := dial(t, proxy.Addr())
	l := open(t, clients)
	var pipelines pipelineCounter
	clients[0].AddHook(&pipelines)
	concurrently(100, func(i int) {
		if err := lockOnce(t, l, strconv.Itoa(i)); i == 7 {
			assert.ErrorContains(t, err, "WRONGTYPE")
		} else {
			assert.NoError(t, err)
		}
	})
	assert.Positive(t, pipelines.Load(), "the application's hooks run")
	assert.Less(t, pipelines.Load(), int64(50))
}

func TestUnsafeSetUpIsReportedOnce(t *testing.T) {
	t.Parallel()
	ring := redis.NewRing(&redis.RingOptions{Addrs: map[string]string{"shard": redistest.Start(t).Addr()}})
	t.Cleanup(func() { _ = ring.Close() })
	for want, clients := range map[string][]redis.UniversalClient{
		"redis.Ring":   {ring},
		"volatile-lru": dial(t, redistest.Start(t, "maxmemory-policy volatile-lru").Addr()),
	} {
		var events guardtest.Events
		l := open(t, clients, redsynclock.WithObserver(events.Observe))
		require.NoError(t, lockOnce(t, l, "key"))
		if warnings := guardtest.Of[lock.Degraded](&events); assert.Len(t, warnings, 1, want) {
			assert.ErrorContains(t, warnings[0].Err, want)
		}
	}
}

func TestUnreadableHooksAreReported(t *testing.T) {
	t.Parallel()
	clients := dial(t, redistest.Start(t).Addr())
	var events guardtest.Events
	restore := redistest.HideHooks(clients[0].(*redis.Client))
	l := open(t, clients, redsynclock.WithObserver(events.Observe))
	restore()
	require.NoError(t, lockOnce(t, l, "key"))
	require.ErrorContains(t, guardtest.Await[lock.Degraded](t, &events).Err, "redsynclock: the hooks of go-redis")
}
