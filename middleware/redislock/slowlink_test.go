//go:build full

package redislock_test

import (
	"context"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// These tests use most of a TTL or of the default timeout for latency. Their margins
// are too small for a busy machine.

// A lease whose TTL is shorter than a call's timeout is acquired, renewed and released
// over a link with a round trip of a quarter of the TTL. A slow PING shows that the
// machine was too busy to simulate that link. Such an attempt does not count.
func TestShortTTLOverASlowLink(t *testing.T) {
	const ttl, roundTrip = 200 * time.Millisecond, 50 * time.Millisecond
	b := startBackend(t)
	l, pings := open(t, dial(t, b.proxy.Addr())), dial(t, b.proxy.Addr())
	release(t, acquire(t, l, "warm", lock.Options{}))
	require.NoError(t, pings.Ping(t.Context()).Err())
	b.proxy.Delay(roundTrip / 2)
	slowest := func(ctx context.Context) (d time.Duration) {
		for ctx.Err() == nil {
			start := time.Now()
			assert.NoError(t, pings.Ping(t.Context()).Err())
			d = max(d, time.Since(start))
		}
		return d
	}
	for range 30 {
		held, cancel := context.WithTimeout(t.Context(), time.Second)
		pinged := make(chan time.Duration, 1)
		go func() { pinged <- slowest(held) }()
		lease, err := l.Acquire(held, "key", lock.Options{TTL: ttl})
		if err == nil {
			select {
			case <-held.Done():
			case <-lease.Context().Done():
			}
			err = lease.Release(t.Context())
		}
		cancel()
		d := <-pinged
		requireUnlocked(t, b.Server, "key")
		if d < ttl/2 {
			require.NoError(t, err, "while a round trip took %v at most", d)
			return
		}
	}
	require.Fail(t, "the machine is too busy for a link of 50 ms")
}

// A lease must still be renewed if it is handed off while its renewal is queued. With a
// round trip of a fifth of the TTL, every lease has a queued renewal.
func TestLocalHandoffDuringAPendingRenewalKeepsTheLease(t *testing.T) {
	const ttl = 600 * time.Millisecond
	b := startBackend(t)
	l := open(t, dial(t, b.proxy.Addr()))
	release(t, acquire(t, l, "warm", lock.Options{}))
	b.proxy.Delay(60 * time.Millisecond)
	others := make(chan lock.Lease, 150)
	for i := range cap(others) {
		go func() {
			lease, err := l.Acquire(t.Context(), fmt.Sprint("other", i), lock.Options{TTL: ttl, Wait: patience})
			assert.NoError(t, err)
			others <- lease
		}()
		pause(3 * time.Millisecond)
	}
	handoffs := 0
	for round := 0; round < 4 || handoffs == 0; round++ {
		require.Less(t, round, 40, "no local hand-off happened")
		lease := acquire(t, l, "key", lock.Options{TTL: ttl, Wait: patience})
		pending := enqueueBehind(t.Context(), t, l, lock.Options{TTL: ttl, Wait: patience})
		release(t, lease)
		next := requireGranted(t, pending, patience)
		if next.Fence() == lease.Fence()+1 {
			handoffs++
		}
		requireAlive(t, next, 2*ttl)
		release(t, next)
	}
	b.proxy.Delay(0) // otherwise the last releases would be too late on the few shared connections
	each(t, cap(others), func(int) { assert.NoError(t, (<-others).Release(t.Context())) })
}

// The Locker opens its first connection in advance.
func TestWarmUpDoesNotTakeAConnectionFromTheFirstCalls(t *testing.T) {
	for _, poolSize := range []int{1, 2, 10} {
		t.Run(fmt.Sprint("pool of ", poolSize), func(t *testing.T) {
			t.Parallel()
			b := startBackend(t)
			slow.begin(t, b)
			seen := new(guardtest.Events)
			acquireMany(t, open(t, dialPool(t, b.proxy.Addr(), poolSize), redislock.WithObserver(seen.Observe), defaultTimeout), 2*poolSize)
			require.Empty(t, seen.All())
		})
	}
}

// On this link, three round trips take longer than a call's timeout.
func TestLockerRecoversFromACutOnASlowLink(t *testing.T) {
	t.Parallel()
	for _, poolSize := range []int{2, 20} {
		t.Run(fmt.Sprint("pool of ", poolSize), func(t *testing.T) {
			t.Parallel()
			b := startBackend(t)
			l := open(t, dialPool(t, b.proxy.Addr(), poolSize), defaultTimeout)
			b.proxy.Delay(140 * time.Millisecond)
			release(t, acquire(t, l, "warm", lock.Options{Wait: patience}))
			b.proxy.CutAll()
			require.Eventually(t, func() bool {
				lease, err := l.Acquire(t.Context(), "key", lock.Options{Wait: patience})
				return err == nil && lease.Release(t.Context()) == nil
			}, 4*time.Second, time.Millisecond)
		})
	}
}

// The dial takes almost its whole timeout, and then the server does not reply. Every call
// must return ErrUnavailable, not ErrBusy.
func TestSlowDialToASilentServerFailsWithinASecond(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l := open(t, clientWithDialer(t, 2, func(ctx context.Context) (net.Conn, error) {
		select {
		case <-time.After(400 * time.Millisecond):
			return net.Dial("tcp", b.proxy.Addr())
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}), defaultTimeout)
	release(t, acquire(t, l, "warm", lock.Options{}))
	blackHole.begin(t, b)
	var all sync.WaitGroup
	for i := range 400 {
		all.Go(func() {
			watch := testkit.StartStopwatch()
			_, err := l.Acquire(t.Context(), fmt.Sprint("key", i/3), lock.Options{Wait: time.Duration(i%2) * 3 * time.Second})
			assert.ErrorIs(t, err, lock.ErrUnavailable)
			assert.Less(t, watch.Stop(), time.Second)
		})
		pause(5 * time.Millisecond)
	}
	all.Wait()
	blackHole.over(t, b)
}

// The late reply must not revive the lease, although Redis still has the lock.
func TestLeaseIsInvalidIfItsReplyArrivesAfterTheTTL(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l := open(t, dial(t, b.proxy.Addr()), defaultTimeout)

	const ttl = 600 * time.Millisecond
	lease := acquire(t, l, "renewed", lock.Options{TTL: ttl})
	// The renewal is sent at a third of the TTL and runs at two thirds. Its reply arrives
	// after the TTL.
	b.proxy.Delay(210 * time.Millisecond)
	require.ErrorIs(t, awaitEnd(t, lease), lock.ErrExpired)
	require.EqualValues(t, 1, b.Client().Exists(t.Context(), lockKey("renewed")).Val(), "Redis must have extended the lock")
	require.ErrorIs(t, lease.Release(t.Context()), lock.ErrExpired)
	require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrExpired)
	requireUnlocked(t, b.Server, "renewed")

	// An acquire fails if the reply with its grant takes longer than the TTL.
	b.proxy.Delay(100 * time.Millisecond)
	requireAcquireFails(t, l, "acquired", lock.Options{TTL: ttl / 4})
	requireUnlocked(t, b.Server, "acquired")
}

// Each reply takes three times the timeout. A new connection needs two such round trips.
func TestRenewalHasUntilItsLeaseEnds(t *testing.T) {
	t.Parallel()
	const ttl = 4 * time.Second
	b := startBackend(t)
	l := open(t, dial(t, b.proxy.Addr()), redislock.WithTimeout(250*time.Millisecond))
	awaitAcquire(t, l, "warm", lock.Options{}, patience)
	lease := acquire(t, l, "key", lock.Options{TTL: ttl})
	b.proxy.Delay(ttl / 10)
	requireAlive(t, lease, 2*ttl)
}
