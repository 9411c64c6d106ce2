//go:build full

package redislock_test

import (
	"context"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// These tests use most of a TTL or of the default timeout for latency. Their margins
// are too small for a busy machine.

// A lease that lasts shorter than the bound of an operation is acquired, renewed
// and released, over a link whose round trip is a quarter of it. That a machine
// is too busy to give such a link shows in a PING that took longer; such a second
// is not counted.
func TestShortTTLOverASlowLink(t *testing.T) {
	const ttl, roundTrip = 200 * time.Millisecond, 50 * time.Millisecond
	server := redistest.Start(t)
	proxy := redistest.NewProxy(t, server.Addr())
	l, pings := open(t, dial(t, proxy.Addr())), dial(t, proxy.Addr())
	require.NoError(t, acquire(t, l, "warm", lock.Options{}).Release(t.Context()))
	require.NoError(t, pings.Ping(t.Context()).Err())
	proxy.Delay(roundTrip / 2)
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
		requireGone(t, server, "key")
		if d < ttl/2 {
			require.NoError(t, err, "while a round trip took %v at most", d)
			return
		}
	}
	require.Fail(t, "the machine is too busy for a link of 50 ms")
}

// A lease that is in line to be renewed when it is passed on is renewed all the
// same. Over a line on which a trip takes a fifth of the TTL they all are.
func TestPassedOnWhileInLine(t *testing.T) {
	const ttl = 600 * time.Millisecond
	server := redistest.Start(t)
	line := redistest.NewProxy(t, server.Addr())
	l := open(t, dial(t, line.Addr()))
	require.NoError(t, acquire(t, l, "warm", lock.Options{}).Release(t.Context()))
	line.Delay(60 * time.Millisecond)
	crowd := make(chan lock.Lease, 150)
	for i := range cap(crowd) {
		go func() {
			lease, err := l.Acquire(t.Context(), fmt.Sprint("crowd", i), lock.Options{TTL: ttl, Wait: patience})
			assert.NoError(t, err)
			crowd <- lease
		}()
		pause(3 * time.Millisecond)
	}
	passed := 0
	for round := 0; round < 4 || passed == 0; round++ {
		require.Less(t, round, 40, "none was passed on")
		lease := acquire(t, l, "key", lock.Options{TTL: ttl, Wait: patience})
		turn := acquireLater(t.Context(), l, lock.Options{TTL: ttl, Wait: patience})
		awaitAhead(t, l, 2)
		require.NoError(t, lease.Release(t.Context()))
		next := requireGranted(t, turn, patience)
		if next.Fence() == lease.Fence()+1 {
			passed++
		}
		select {
		case <-next.Context().Done():
			require.Fail(t, "lost", "%v", context.Cause(next.Context()))
		case <-time.After(2 * ttl):
		}
		require.NoError(t, next.Release(t.Context()))
	}
	line.Delay(0) // where a few connections are shared, the last would come too late
	each(t, cap(crowd), func(int) { assert.NoError(t, (<-crowd).Release(t.Context())) })
}

// The first connection is opened ahead, and takes nobody's place.
func TestCrowdAtTheStart(t *testing.T) {
	for _, poolSize := range []int{1, 2, 10} {
		t.Run(fmt.Sprint("pool of ", poolSize), func(t *testing.T) {
			t.Parallel()
			b := startBackend(t)
			slow.begin(t, b)
			client := redis.NewClient(&redis.Options{Addr: b.line.Addr(), PoolSize: poolSize})
			t.Cleanup(func() { _ = client.Close() })
			seen := new(guardtest.Events)
			crowd(t, open(t, client, redislock.WithObserver(seen.Observe), defaultTimeout), 2*poolSize)
			require.Empty(t, seen.All())
		})
	}
}

// On a line on which three trips take longer than a call may, a cut is over soon.
func TestCutOnASlowLine(t *testing.T) {
	t.Parallel()
	for _, poolSize := range []int{2, 20} {
		t.Run(fmt.Sprint("pool of ", poolSize), func(t *testing.T) {
			t.Parallel()
			b := startBackend(t)
			client := redis.NewClient(&redis.Options{Addr: b.line.Addr(), PoolSize: poolSize})
			t.Cleanup(func() { _ = client.Close() })
			l := open(t, client, defaultTimeout)
			b.line.Delay(140 * time.Millisecond)
			require.NoError(t, acquire(t, l, "warm", lock.Options{Wait: patience}).Release(t.Context()))
			b.line.CutAll()
			require.Eventually(t, func() bool {
				lease, err := l.Acquire(t.Context(), "key", lock.Options{Wait: patience})
				return err == nil && lease.Release(t.Context()) == nil
			}, 4*time.Second, time.Millisecond)
		})
	}
}

// Dialling takes nearly as long as it may, and then nothing is answered: no
// caller is told later than within a second, and none that somebody is ahead.
func TestSlowDialToADeadServer(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l := open(t, dialled(t, 2, func(ctx context.Context) (net.Conn, error) {
		select {
		case <-time.After(400 * time.Millisecond):
			return net.Dial("tcp", b.line.Addr())
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}), defaultTimeout)
	require.NoError(t, acquire(t, l, "warm", lock.Options{}).Release(t.Context()))
	blackHole.begin(t, b)
	var all sync.WaitGroup
	for i := range 400 {
		all.Go(func() {
			start := time.Now()
			_, err := l.Acquire(t.Context(), fmt.Sprint("key", i/3), lock.Options{Wait: time.Duration(i%2) * 3 * time.Second})
			assert.ErrorIs(t, err, lock.ErrUnavailable)
			assert.Less(t, time.Since(start), time.Second)
		})
		pause(5 * time.Millisecond)
	}
	all.Wait()
	blackHole.over(t, b)
}

// An answer that comes after the lease has run out does not bring it back,
// although Redis then holds the lock.
func TestValidityIsNotJudgedAfterTheFact(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	proxy := redistest.NewProxy(t, server.Addr())
	l := open(t, dial(t, proxy.Addr()), defaultTimeout)

	const ttl = 600 * time.Millisecond
	lease := acquire(t, l, "renewed", lock.Options{TTL: ttl})
	// Sent at a third of the TTL, carried out at two thirds, answered past it.
	proxy.Delay(210 * time.Millisecond)
	require.ErrorIs(t, awaitEnd(t, lease), lock.ErrExpired)
	require.EqualValues(t, 1, server.Client().Exists(t.Context(), lockKey("renewed")).Val(), "it was extended")
	require.ErrorIs(t, lease.Release(t.Context()), lock.ErrExpired)
	require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrExpired)
	requireGone(t, server, "renewed")

	// An acquire that Redis grants, and whose answer takes longer than the lease
	// lasts, is no lease.
	proxy.Delay(100 * time.Millisecond)
	start := time.Now()
	_, err := l.Acquire(t.Context(), "acquired", lock.Options{TTL: ttl / 4})
	requireUnavailable(t, err, time.Since(start))
	requireGone(t, server, "acquired")
}
