package redislock_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// requireEndsBeforeItsLock lets no further command reach the servers. The lease of "key" must then
// end 1 % of its TTL and 2 ms before its lock expires.
func requireEndsBeforeItsLock(t *testing.T, lease lock.Lease, ttl time.Duration, servers ...*fake) {
	t.Helper()
	for _, f := range servers {
		f.link.Delay(time.Hour, latency)
	}
	expiry := servers[0].expiry("key")
	<-lease.Context().Done()
	require.Equal(t, lock.ErrExpired, context.Cause(lease.Context()))
	require.WithinDuration(t, expiry.Add(-ttl/100-2*time.Millisecond), time.Now(), time.Millisecond)
}

// A lease is valid from the time at which its command was sent, however long the reply takes.
func TestLostLeaseEndsItsContextBeforeRedisDoes(t *testing.T) {
	const ttl = 30 * time.Second
	for name, tt := range map[string]struct{ acquire, renewal time.Duration }{ // delays of the replies
		"slow acquire":              {acquire: 200 * time.Millisecond},
		"slow renewal":              {renewal: 400 * time.Millisecond},
		"renewal after its timeout": {renewal: 5 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			onEachTopology(t, func(t *testing.T, q fakes) {
				seen := new(guardtest.Events)
				l := q.open(redislock.WithObserver(seen.Observe))

				q.each(func(f *fake) { f.link.Delay(latency, tt.acquire) })
				lease := acquire(t, l, "key", lock.Options{TTL: ttl})
				if tt.renewal > 0 {
					settle()
					q.each(func(f *fake) { f.link.Delay(latency, tt.renewal) })
					q[0].awaitScript()
				}

				requireEndsBeforeItsLock(t, lease, ttl, q...)
				require.ErrorIs(t, lease.Release(t.Context()), lock.ErrExpired)
				settle()
				require.Equal(t, []lock.Lost{{Key: "key", Fence: lease.Fence(), Err: lock.ErrExpired}}, guardtest.Of[lock.Lost](seen))
			})
		})
	}
}

func TestLeaseIsRenewedAfterAThirdOfItsTTL(t *testing.T) {
	const ttl = 3 * time.Second
	onEachTopology(t, func(t *testing.T, q fakes) {
		acquire(t, q.open(), "key", lock.Options{TTL: ttl})
		settle()
		for range 5 {
			last := time.Now()
			q[0].awaitScript()
			require.WithinRange(t, time.Now(), last.Add(ttl/3-ttl/15-time.Millisecond), last.Add(ttl/3+time.Millisecond))
		}
	})
}

// Both the first renewal and its repetitions fail.
func TestRenewalOutlivesTransientErrors(t *testing.T) {
	const ttl = 3 * time.Second
	onEachTopology(t, func(t *testing.T, q fakes) {
		lease := acquire(t, q.open(), "key", lock.Options{TTL: ttl})
		q.each((*fake).disconnect)
		time.Sleep(ttl * 8 / 10)
		q.each((*fake).heal)
		requireAlive(t, lease, ttl)
		release(t, lease)
	})
}

func TestRenewalStopsBeforeRelease(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		const ttl, leases = 3 * time.Second, 20
		l := f.open()
		f.delay(50 * time.Millisecond)

		each(t, leases, func(i int) { // released at any moment around the first renewal
			lease := acquire(t, l, fmt.Sprint("key", i), lock.Options{TTL: ttl})
			time.Sleep(ttl/6 + time.Duration(i)*ttl/100)
			assert.NoError(t, lease.Release(t.Context()))
		})
		time.Sleep(ttl)

		ended, others := map[string]bool{}, 0
		for _, call := range f.takeScripts() {
			token := tokenOf(call)
			if isLeave(call) {
				ended[token] = true
				continue
			}
			require.False(t, ended[token], "a token was used after its release")
			others++
		}

		require.Len(t, ended, leases)
		require.Greater(t, others, leases, "some leases must have been renewed")
		require.Empty(t, f.keys("*:lock"))
	})
}

// This test relies on the race detector.
func TestLeaseCanBeReadDuringRenewalAndRelease(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		lease := acquire(t, f.open(), "key", lock.Options{TTL: 60 * time.Millisecond})

		var readers sync.WaitGroup
		for range 2 {
			readers.Go(func() {
				for context.Cause(lease.Context()) == nil {
					from, _ := lock.From(lease.Context())
					assert.Equal(t, lease.Key(), from.Key())
					assert.Equal(t, lease.Fence(), from.Fence())
					time.Sleep(time.Millisecond)
				}
			})
		}

		time.Sleep(200 * time.Millisecond)
		release(t, lease)
		readers.Wait()
	})
}

func TestUnansweredRenewalDoesNotDelayOthers(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		var armed atomic.Bool
		l := f.openWith(f.hooked(10, func(c *hookedConn, sent string) {
			// Renewals that are due together share a round trip, so they would fail together.
			alone := !strings.Contains(sent, "{short}")
			if alone && strings.Contains(sent, "{long}:interrupt") && armed.CompareAndSwap(true, false) {
				c.silent.Store(true)
			}
		}))
		long := acquire(t, l, "long", lock.Options{TTL: 3 * time.Second})
		short := acquire(t, l, "short", lock.Options{TTL: 500 * time.Millisecond}) // shorter than the timeout of a renewal

		armed.Store(true)
		eventually(t, func() bool { return !armed.Load() })
		requireAlive(t, short, 3*time.Second)
		require.NoError(t, context.Cause(long.Context()))
	})
}

func TestDeadHolderBlocksItsKeyForTheTTL(t *testing.T) {
	onEachTopology(t, func(t *testing.T, q fakes) {
		dead := q.open()
		lease := acquire(t, dead, "key", lock.Options{})
		expiry := q[0].expiry("key")
		require.NoError(t, dead.Close())
		next := acquire(t, q.open(), "key", lock.Options{Wait: time.Minute})
		require.WithinRange(t, time.Now(), expiry, expiry.Add(5*time.Millisecond))
		require.Greater(t, next.Fence(), lease.Fence())
	})
}

func TestInterruptReachesAHolderWhoseRepliesAreLate(t *testing.T) {
	onEachTopology(t, func(t *testing.T, q fakes) {
		lease := acquire(t, q.open(), "key", lock.Options{TTL: lock.DefaultTTL})
		q.each(func(f *fake) { f.link.Delay(latency, 1500*time.Millisecond) })

		held, err := q.peer().Interrupt(t.Context(), "key")
		require.NoError(t, err)
		require.True(t, held)

		time.Sleep(lock.DefaultTTL)
		assert.ErrorIs(t, context.Cause(lease.Context()), lock.ErrInterrupted)
	})
}

func TestInterruptReachesAFormerWaiterWithinAThirdOfTheTTL(t *testing.T) {
	onEachTopology(t, func(t *testing.T, q fakes) {
		peer := q.peer()
		first := acquire(t, peer, "key", lock.Options{})
		time.AfterFunc(100*time.Millisecond, func() { assert.NoError(t, first.Release(t.Context())) })
		lease := acquire(t, q.open(), "key", lock.Options{TTL: lock.DefaultTTL, Wait: time.Minute})

		time.Sleep(100 * time.Millisecond)
		held, err := peer.Interrupt(t.Context(), "key")
		require.NoError(t, err)
		require.True(t, held)

		time.Sleep(lock.DefaultTTL / 3)
		assert.ErrorIs(t, context.Cause(lease.Context()), lock.ErrInterrupted)
	})
}
