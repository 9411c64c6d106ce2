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

	"github.com/reqlock/reqlock/internal/runs"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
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
	inBubble(t, func(t *testing.T, f *fake) {
		requireSilentBatchIsRepeated(t, f.hooked, defaultTimeout, func(*redislock.Locker) {})
	})
}

// requireSilentBatchIsRepeated silences the connection of one batch, and calls meanwhile in another
// goroutine. The calls of the batch must succeed on another connection.
func requireSilentBatchIsRepeated(t *testing.T, hooked func(int, func(*hookedConn, string)) *redis.Client, timeout redislock.Option, meanwhile func(*redislock.Locker)) {
	var armed atomic.Bool
	var background sync.WaitGroup
	var l *redislock.Locker
	seen := new(guardtest.Events)
	l = open(t, hooked(4, func(c *hookedConn, sent string) {
		if strings.Count(sent, "evalsha") > 1 && armed.CompareAndSwap(true, false) {
			c.silent.Store(true)
			background.Go(func() { meanwhile(l) })
		}
	}), timeout, redislock.WithObserver(seen.Observe))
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
	for name, ttl := range map[string]time.Duration{
		"renewal before the timeout": time.Second,
		"renewal after the timeout":  lock.DefaultTTL, // that timeout must not discard the renewal's idle connection
	} {
		runInBubble(t, name, func(t *testing.T, f *fake) {
			var others sync.Map // set of the connections that were not opened in advance for renewals
			var hang atomic.Bool
			l := f.openWith(f.hooked(20, func(c *hookedConn, sent string) {
				if !c.used {
					c.silent.Store(hang.Load())
					others.Store(c, nil)
				}
				if strings.Contains(sent, "\r\nping\r\n") {
					others.Delete(c)
				}
			}))

			held := acquire(t, l, "held", lock.Options{TTL: ttl})
			hang.Store(true)
			for c := range others.Range {
				_ = c.(*hookedConn).Close()
			}
			requireOutage(t, l)
			requireAlive(t, held, 2*ttl)
			requireOutageKnown(t, l)

			hang.Store(false)
			requireRecovered(t, l, "key")
			release(t, held)
		})
	}
}

func TestBadConnectionOfAnotherCallDoesNotFailAWaiter(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		var drop atomic.Bool
		l := f.openWith(f.hooked(20, func(c *hookedConn, sent string) {
			if strings.Contains(sent, "{another}") && drop.CompareAndSwap(true, false) {
				c.silent.Store(true)
			}
		}))
		held := acquire(t, f.peer(), "key", lock.Options{TTL: longTTL})
		pending := startWaiter(t.Context(), l, lock.Options{})

		drop.Store(true)
		release(t, acquire(t, l, "another", lock.Options{}))
		require.False(t, drop.Load())
		requireRecovered(t, l, "free")
		require.Empty(t, pending, "the waiter returned early")

		release(t, held)
		release(t, requireGrantedNow(t, pending))
	})
}

// A NAT forgets all open connections, but new connections work.
func TestSilentConnectionsAreReplaced(t *testing.T) {
	// start fills the pools with idle connections.
	start := func(t *testing.T, f *fake) *redislock.Locker {
		l := f.open()
		acquireMany(t, l, 8)
		time.Sleep(time.Second)
		return l
	}

	runInBubble(t, "no call fails", func(t *testing.T, f *fake) {
		l := start(t, f)
		f.link.SilenceOpen()
		acquireMany(t, l, 3)
		replaced := time.Now()
		acquireMany(t, l, 50)
		assertElapsed(t, 0, replaced, "another silent connection was used")
	})

	runInBubble(t, "the lease survives", func(t *testing.T, f *fake) {
		lease := acquire(t, start(t, f), "key", lock.Options{TTL: 1500 * time.Millisecond})
		f.link.SilenceOpen()
		requireAlive(t, lease, 5*time.Second)
		release(t, lease)
	})

	runInBubble(t, "the inbox subscribes again", func(t *testing.T, f *fake) {
		l := start(t, f)
		release(t, acquire(t, l, "key", lock.Options{Work: "work"}))
		f.link.SilenceOpen()
		acquireMany(t, l, 1)
		time.Sleep(2 * time.Second)
		require.Len(t, f.takeCalls().Named("subscribe"), 2)
	})
}

func TestLongTimeoutOutlastsAStall(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		o := f.options()
		o.PoolSize, o.ReadTimeout = 1, 100*time.Millisecond
		f.holdReplies()
		l, ctx := open(t, newClient(t, o), redislock.WithTimeout(time.Minute)), t.Context()

		check := func(_ any, err error) { assert.NoError(t, err) }
		var calls sync.WaitGroup
		for _, key := range []string{"a", "b"} { // one call of each pair waits for the connection
			calls.Go(func() { check(l.Acquire(ctx, key, lock.Options{TTL: 2 * longTTL})) })
			calls.Go(func() { check(l.Interrupt(ctx, "other")) })
			calls.Go(func() { check(l.Records().Get(ctx, record)) })
			calls.Go(func() { check(l.Reservations().Reserve(ctx, key, reservationOf(1, manyTokens))) })
			calls.Go(func() { check(l.Logs().Latest(ctx, runs.Owner{Key: key})) })
			calls.Go(func() { check(l.Runs().Stream(key, "run").Read(ctx, 0, time.Millisecond)) })
		}

		time.Sleep(50 * time.Second)
		f.heal()
		calls.Wait()
	})
}
