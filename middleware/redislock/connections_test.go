package redislock_test

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/runs"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// Before each call, the server closes all connections.
func TestCutConnectionsAreNotAnOutage(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	seen := new(guardtest.Events)
	l, ctx := openWarm(t, b, redislock.WithObserver(seen.Observe)), t.Context()
	afterCut := func() *redislock.Locker {
		b.proxy.CutAll()
		return l
	}
	for i := range repeats(20) {
		lease := acquire(t, afterCut(), "key", lock.Options{})
		afterCut()
		release(t, lease)

		id := records.ID{Key: "key", Name: fmt.Sprint(i)}
		found, err := afterCut().Records().Claim(ctx, id, records.Claim{Fence: 1, Keep: time.Minute})
		require.NoError(t, err)
		require.Nil(t, found)
		write(t, afterCut().Records(), id, "data")
		found, err = afterCut().Records().Get(ctx, id)
		require.NoError(t, err)
		require.Equal(t, "data", found.Data)
		require.NoError(t, afterCut().Records().Drop(ctx, id, 1))

		r := reservationOf(10, manyTokens)
		reserve(t, afterCut().Reservations(), "subject", r)
		require.NoError(t, afterCut().Reservations().Renew(ctx, "subject", r.ID, time.Minute))
		require.NoError(t, afterCut().Reservations().Settle(ctx, "subject", r.ID, 1))
	}
	requireSpent(t, l.Reservations(), "subject", int64(repeats(20)), 0)
	require.Empty(t, guardtest.Of[lock.BackendFailed](seen))
}

func TestOneSilentConnectionIsNotAnOutage(t *testing.T) {
	t.Parallel()
	requireSilentBatchIsRepeated(t, func(*redislock.Locker) {})
}

// After a pause, the timeout of a silent connection looks like overload.
func TestOneSilentConnectionOfAPausedProcessIsNotOverload(t *testing.T) {
	t.Parallel()
	if testkit.Isolate(t) {
		return
	}
	requireSilentBatchIsRepeated(t, func(l *redislock.Locker) {
		suspendProcess(t, 2500*time.Millisecond)
		_, err := l.Interrupt(t.Context(), "other") // Redis replies on another connection
		assert.NoError(t, err)
	})
}

// When an outage begins, the replies to other calls can still be on their way.
func TestOutageIsNotOverloadAfterALastReplyAndAPause(t *testing.T) {
	t.Parallel()
	if testkit.Isolate(t) {
		return
	}
	b := startBackend(t)
	silenced := make(chan struct{}, 1)
	l := open(t, dialHooked(t, b.proxy.Addr(), 4, func(c *hookedConn, sent string) {
		if strings.Contains(sent, lockKey("key")) {
			c.silent.Store(true)
			base.TrySend(silenced, struct{}{})
		}
	}), redislock.WithTimeout(2*time.Second))
	release(t, acquire(t, l, "warm", lock.Options{}))
	pending := acquireLater(t.Context(), l, lock.Options{})
	receive(t, silenced)
	_, err := l.Interrupt(t.Context(), "other")
	require.NoError(t, err)
	b.proxy.BlackHole(true)
	suspendProcess(t, 500*time.Millisecond)

	err = receive(t, pending).err
	require.ErrorIs(t, err, lock.ErrUnavailable)
	require.NotErrorIs(t, err, lag.ErrOverloaded, "overload would not select the fallback")
	b.proxy.BlackHole(false)
}

// requireSilentBatchIsRepeated silences the connection of one batch, and calls meanwhile in another
// goroutine. The calls of the batch must succeed on another connection.
func requireSilentBatchIsRepeated(t *testing.T, meanwhile func(*redislock.Locker)) {
	server := redistest.Start(t)
	var armed atomic.Bool
	var background sync.WaitGroup
	var l *redislock.Locker
	seen := new(guardtest.Events)
	l = open(t, dialHooked(t, server.Addr(), 4, func(c *hookedConn, sent string) {
		if strings.Count(sent, "evalsha") > 1 && armed.CompareAndSwap(true, false) {
			c.silent.Store(true)
			background.Go(func() { meanwhile(l) })
		}
	}), redislock.WithTimeout(2*time.Second), redislock.WithObserver(seen.Observe))
	release(t, acquire(t, l, "warm", lock.Options{}))
	armed.Store(true)
	for armed.Load() && !t.Failed() { // until a batch has formed
		acquireMany(t, l, 50)
	}
	background.Wait()
	require.Empty(t, seen.All())
}

// An opaqueConn hides its socket, as TLS does. go-redis then cannot detect that the server
// has closed the connection.
type opaqueConn struct{ net.Conn }

func TestStaleConnectionsAreNotAnOutage(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	seen := new(guardtest.Events)
	l := open(t, clientWithDialer(t, 10, func(context.Context) (net.Conn, error) {
		conn, err := net.Dial("tcp", b.proxy.Addr())
		return opaqueConn{conn}, err
	}), redislock.WithObserver(seen.Observe))
	b.proxy.Delay(5 * time.Millisecond)
	acquireMany(t, l, 30) // opens all connections
	held := acquire(t, l, "held", lock.Options{TTL: longTTL})
	b.proxy.Delay(0)
	b.proxy.CutAll()
	for range 6 {
		release(t, acquire(t, l, "key", lock.Options{}))
	}
	b.proxy.CutAll()
	found, err := l.Interrupt(t.Context(), "other")
	require.NoError(t, err)
	require.False(t, found)
	release(t, held)
	require.Empty(t, seen.All())
}

// If new connections hang, calls that need one see an outage. Renewals continue on their
// healthy connections.
func TestHangingNewConnectionsFailAcquiresButNotRenewals(t *testing.T) {
	t.Parallel()
	const ttl = time.Second
	server := redistest.Start(t)
	var mu sync.Mutex
	var all []*hookedConn
	renewing := make(map[*hookedConn]bool) // connections opened in advance for renewals
	var hang atomic.Bool
	l := open(t, dialHooked(t, server.Addr(), 0, func(c *hookedConn, sent string) {
		mu.Lock()
		defer mu.Unlock()
		if !c.used {
			c.silent.Store(hang.Load())
			all = append(all, c)
		}
		if strings.Contains(sent, "\r\nping\r\n") {
			renewing[c] = true
		}
	}), defaultTimeout)
	var held []lock.Lease
	for i := range 10 {
		held = append(held, acquire(t, l, fmt.Sprint("held", i), lock.Options{TTL: ttl}))
	}
	require.Eventually(t, func() bool { mu.Lock(); defer mu.Unlock(); return len(renewing) == 2 }, patience, time.Millisecond)
	hang.Store(true)
	mu.Lock()
	for _, c := range all {
		if !renewing[c] {
			_ = c.Conn.Close()
		}
	}
	mu.Unlock()
	requireOutage(t, l)
	pause(2 * ttl)
	requireOutageKnown(t, l)
	hang.Store(false)
	require.Eventually(t, func() bool { return tryFree(t, l) }, patience, time.Millisecond)
	for _, lease := range held {
		require.NoError(t, lease.Context().Err())
		release(t, lease)
	}
}

func TestBadConnectionOfAnotherCallDoesNotFailAWaiter(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	var drop atomic.Bool
	client := dialHooked(t, server.Addr(), 0, func(c *hookedConn, sent string) {
		if strings.Contains(sent, "{another}") && drop.CompareAndSwap(true, false) {
			c.silent.Store(true)
		}
	})
	l, peer := open(t, client, redislock.WithTimeout(2*time.Second)), open(t, server.Client())
	held := acquire(t, peer, "key", lock.Options{TTL: time.Minute})
	pending := enqueue(t.Context(), t, server, l, 0, lock.Options{TTL: time.Minute})
	drop.Store(true)
	release(t, acquire(t, l, "another", lock.Options{}))
	require.False(t, drop.Load())
	require.Eventually(t, func() bool { return tryFree(t, l) }, patience, time.Millisecond)
	require.Empty(t, pending, "the waiter returned early")
	release(t, held)
	release(t, requireGranted(t, pending, patience))
}

// behindNAT returns a client and a function that silences its open connections. New
// connections still work. If opaque is true, connections hide their sockets, as TLS does.
func behindNAT(t *testing.T, b backend, opaque bool) (_ *redis.Client, forget func()) {
	var addr atomic.Value
	addr.Store(b.proxy.Addr())
	client := clientWithDialer(t, 20, func(ctx context.Context) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr.Load().(string))
		if opaque {
			conn = opaqueConn{conn}
		}
		return conn, err
	})
	return client, func() {
		addr.Store(b.Addr())
		b.proxy.BlackHole(true)
	}
}

func TestSilentConnectionsAreReplaced(t *testing.T) {
	t.Parallel()
	const timeout, ttl = 2 * time.Second, 5 * time.Second
	// start fills the pools with idle connections.
	start := func(t *testing.T, opaque bool) (*redislock.Locker, backend, func()) {
		t.Parallel()
		b := startBackend(t)
		client, forget := behindNAT(t, b, opaque)
		l := open(t, client, redislock.WithTimeout(timeout))
		b.proxy.Delay(20 * time.Millisecond)
		acquireMany(t, l, 8)
		b.proxy.Delay(0)
		return l, b, forget
	}
	t.Run("no call fails", func(t *testing.T) {
		l, _, forget := start(t, true)
		forget()
		acquireMany(t, l, 3)
		replaced := time.Now()
		acquireMany(t, l, 50)
		require.Less(t, time.Since(replaced), timeout, "another silent connection was used")
	})
	t.Run("the lease survives", func(t *testing.T) {
		l, _, forget := start(t, false)
		lease := acquire(t, l, "key", lock.Options{TTL: ttl})
		forget()
		pause(ttl)
		release(t, lease)
	})
	t.Run("the inbox subscribes again", func(t *testing.T) {
		l, b, forget := start(t, false)
		release(t, acquire(t, l, "key", lock.Options{Work: "work"}))
		forget()
		acquireMany(t, l, 1)
		eventually(t, func() bool { return b.Commands("subscribe")["subscribe"] > 1 })
	})
}

func TestLongTimeoutOutlastsAStall(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	client := newClient(t, &redis.Options{Addr: server.Addr(), PoolSize: 1, ReadTimeout: 100 * time.Millisecond})
	server.Pause()
	l, ctx := open(t, client, redislock.WithTimeout(time.Minute)), t.Context()
	check := func(_ any, err error) { assert.NoError(t, err) }
	var calls sync.WaitGroup
	for _, key := range []string{"a", "b"} { // one call of each pair waits for the connection
		calls.Go(func() { check(l.Acquire(ctx, key, lock.Options{TTL: longTTL})) })
		calls.Go(func() { check(l.Interrupt(ctx, "other")) })
		calls.Go(func() { check(l.Records().Get(ctx, record)) })
		calls.Go(func() { check(l.Reservations().Reserve(ctx, key, reservationOf(1, manyTokens))) })
		calls.Go(func() { check(l.Logs().Latest(ctx, runs.Owner{Key: key})) })
		calls.Go(func() { check(l.Runs().Stream(key, "run").Read(ctx, 0, time.Millisecond)) })
	}
	pause(1200 * time.Millisecond)
	server.Resume()
	calls.Wait()
}
