package locktest

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
)

func leaseInContext(t *testing.T, f Fixture) {
	outer := hold(t, f.Locker, "outer", longTTL)
	inner, err := f.Locker.Acquire(outer.Context(), "inner", lock.Options{TTL: longTTL})
	require.NoError(t, err)

	again, err := f.Locker.Acquire(outer.Context(), "outer", lock.Options{TTL: longTTL})
	requireDenied(t, again, err, lock.ErrBusy) // a key is not re-entrant

	for _, want := range []lock.Lease{outer, inner} {
		got, ok := lock.From(want.Context())
		require.True(t, ok)
		require.Equal(t, want.Key(), got.Key())
		require.Equal(t, want.Fence(), got.Fence())
	}
	_, ok := lock.From(t.Context())
	require.False(t, ok)

	release(t, inner)
	requireAlive(t, outer, 0)
	release(t, outer)
}

func contextIsChild(t *testing.T, f Fixture) {
	type name struct{}
	ctx, cancel := context.WithTimeout(context.WithValue(t.Context(), name{}, "value"), time.Hour)
	defer cancel()

	lease, err := f.Locker.Acquire(ctx, "key", lock.Options{TTL: longTTL})
	require.NoError(t, err)
	require.NoError(t, lease.Context().Err())
	require.Equal(t, "value", lease.Context().Value(name{}))

	want, _ := ctx.Deadline()
	got, ok := lease.Context().Deadline()
	require.True(t, ok, "the context lacks the deadline of its parent")
	require.Equal(t, want, got)

	release(t, lease)
	require.NoError(t, ctx.Err(), "Release has cancelled the parent context")
}

func parentEnds(t *testing.T, f Fixture) {
	ctx, cancel := context.WithCancelCause(t.Context())
	lease, err := f.Locker.Acquire(ctx, "key", lock.Options{TTL: longTTL})
	require.NoError(t, err)
	cancel(errCancelled)
	requireEnds(t, lease, errCancelled, margin)
	for ended := time.Now(); time.Since(ended) < margin; time.Sleep(10 * time.Millisecond) {
		requireBusy(t, f.Locker, "key") // The holder may still be running.
	}
	release(t, lease)
	require.ErrorIs(t, context.Cause(lease.Context()), errCancelled)
	requireFree(t, f.Locker, "key")
}

func releaseFrees(t *testing.T, f Fixture) {
	for range 5 {
		for _, l := range f.lockers() {
			lease := hold(t, l, "key", longTTL)
			requireAlive(t, lease, 0)
			release(t, lease)
			require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrReleased)
			for _, l := range f.lockers() {
				requireFree(t, l, "key")
			}
		}
	}
}

func releaseTwice(t *testing.T, f Fixture) {
	first := hold(t, f.Locker, "key", longTTL)
	release(t, first)
	release(t, first)
	second := hold(t, f.Locker, "key", longTTL)
	release(t, first)
	requireBusy(t, f.Locker, "key")
	requireAlive(t, second, 0)
	release(t, second)
	requireFree(t, f.Locker, "key")
}

func releaseConcurrently(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", longTTL)
	first := enqueue(t.Context(), t, f.Locker, "key", 1)
	second := enqueue(t.Context(), t, f.Locker, "key", 2)

	var wg sync.WaitGroup
	for range 16 {
		wg.Go(func() {
			assert.NoError(t, lease.Release(t.Context()))
			assert.ErrorIs(t, context.Cause(lease.Context()), lock.ErrReleased)
		})
	}
	wg.Wait()

	res := await(t, first, eventTimeout, "the first waiter's lease")
	require.NoError(t, res.err)
	requireQueued(t, f.Locker, "key", 1) // the second still waits

	release(t, res.lease)
	release(t, awaitLease(t, second, eventTimeout, "the second waiter's lease"))
	requireFree(t, f.Locker, "key")
}

func releaseDoneContext(t *testing.T, f Fixture) {
	ctx, cancel := context.WithCancel(t.Context())
	lease, err := f.Locker.Acquire(ctx, "key", lock.Options{TTL: longTTL})
	require.NoError(t, err)
	cancel()
	require.NoError(t, lease.Release(ctx))
	requireFree(t, f.Locker, "key")

	lease = hold(t, f.Locker, "key", longTTL)
	require.NoError(t, lease.Release(ctx))
	require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrReleased)
	requireFree(t, f.Locker, "key")
}

func noGoroutineLeaks(t *testing.T, f Fixture) {
	round := func(n int) {
		for i := range n {
			key := fmt.Sprintf("key-%d", i%7)
			ctx, cancel := context.WithCancelCause(t.Context())
			lease, err := f.Locker.Acquire(ctx, key, lock.Options{TTL: shortTTL})
			require.NoError(t, err)
			cancelled := acquireAsync(ctx, f.Locker, key, lock.Options{Wait: eventTimeout})
			remaining := acquireAsync(t.Context(), f.Locker, key, lock.Options{Wait: eventTimeout})
			late := acquireAsync(t.Context(), f.Locker, key, lock.Options{Wait: time.Millisecond})

			requireBusy(t, f.Locker, key)
			res := await(t, late, eventTimeout, "the end of a short wait")
			requireDenied(t, res.lease, res.err, lock.ErrBusy)

			cancel(errCancelled)
			res = await(t, cancelled, eventTimeout, "the end of a cancelled wait")
			requireDenied(t, res.lease, res.err, errCancelled)

			release(t, lease)
			release(t, awaitLease(t, remaining, eventTimeout, "a waiter's lease"))
		}
	}

	round(3) // Start the Locker's permanent goroutines.

	// A leak adds goroutines in every series of rounds. A connection pool can add many too, for
	// example when one server of a quorum is slow, but only until it has reached its size.
	const series, rounds = 4, 50
	counts := []int{runtime.NumGoroutine()}
	for i := range series {
		round(rounds)
		if goroutinesFallTo(counts[i] + rounds/2) {
			return
		}
		counts = append(counts, runtime.NumGoroutine())
	}

	stacks := make([]byte, 1<<20)
	stacks = stacks[:runtime.Stack(stacks, true)]
	require.Failf(t, "goroutines have leaked", "their number grew in each series of %d rounds: %v\n%s", rounds, counts, stacks)
}

// goroutinesFallTo reports whether the process has at most limit goroutines within five seconds.
func goroutinesFallTo(limit int) bool {
	deadline := time.Now().Add(5 * time.Second)
	for runtime.NumGoroutine() > limit {
		if time.Now().After(deadline) {
			return false
		}
		time.Sleep(time.Millisecond)
	}
	return true
}

func lossEndsContext(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", f.shortTTL())
	f.Lose("key")
	requireEnds(t, lease, lock.ErrLost, f.shortTTL()+margin)
	require.ErrorIs(t, lease.Release(t.Context()), lock.ErrLost)
	for _, l := range f.lockers() {
		requireFree(t, l, "key")
	}
}

// lossFreesKey checks that the next holder, in any process, does not wait for the Release of a
// lost lease. The previous handler may run for a long time, or never return.
func lossFreesKey(t *testing.T, f Fixture) {
	for _, l := range f.lockers() {
		lost := hold(t, f.Locker, "key", f.shortTTL())
		f.Lose("key")
		requireEnds(t, lost, lock.ErrLost, f.shortTTL()+margin)
		next := hold(t, l, "key", longTTL)
		requireLost(t, lost, lock.ErrExpired, lock.ErrStolen)
		requireBusy(t, f.Locker, "key")
		requireAlive(t, next, 0)
		release(t, next)
	}
}

func releaseReturnsExpired(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", longTTL)
	f.Lose("key")
	requireLost(t, lease, lock.ErrExpired, lock.ErrStolen)
	require.Error(t, lease.Context().Err())
	for _, l := range f.lockers() {
		requireFree(t, l, "key")
	}
}

func releaseReturnsStolen(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", longTTL)
	f.Lose("key")
	newHolder := hold(t, f.Peer, "key", longTTL)
	requireLost(t, lease, lock.ErrStolen, lock.ErrExpired)
	require.Error(t, lease.Context().Err())
	requireBusy(t, f.Locker, "key") // Release has not deleted the new holder's lock.
	requireAlive(t, newHolder, 0)
	release(t, newHolder)
	requireFree(t, f.Locker, "key")
}

// stolenEndsContext needs the new holder to get the key before the first renewal. An earlier
// renewal would find the key free, and correctly report ErrExpired.
func stolenEndsContext(t *testing.T, f Fixture) {
	// A Locker's first call opens its connections, which can use up the time until that renewal.
	for _, l := range f.lockers() {
		release(t, hold(t, l, "key", longTTL))
	}

	ttl := 2 * f.shortTTL()
	lease := hold(t, f.Locker, "key", ttl)
	f.Lose("key")
	newHolder := hold(t, f.Peer, "key", longTTL)

	requireEnds(t, lease, lock.ErrStolen, ttl+margin)
	requireLost(t, lease, lock.ErrStolen, lock.ErrExpired)
	requireAlive(t, newHolder, 0)
	release(t, newHolder)
}

// requireLost releases a lost lease twice. Both errors must match want and not other.
func requireLost(t *testing.T, lease lock.Lease, want, other error) {
	t.Helper()
	for range 2 {
		err := lease.Release(t.Context())
		require.ErrorIs(t, err, want)
		require.ErrorIs(t, err, lock.ErrLost)
		require.NotErrorIs(t, err, other)
	}
}
