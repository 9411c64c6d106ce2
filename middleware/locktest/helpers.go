package locktest

import (
	"context"
	"errors"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/middleware/lock"
)

const (
	shortTTL     = 500 * time.Millisecond // long enough for a timely renewal on a busy machine
	longTTL      = 30 * time.Second       // longer than any case, so that an expiry cannot hide a leaked lock
	margin       = time.Second            // the tolerance of a time limit
	eventTimeout = 10 * time.Second       // the wait for an event that must happen
	awaitStep    = 5 * time.Millisecond   // shorter than the steps of package lag, so that await notices at least as much lag
)

// hold acquires a key that is free or will soon be free.
func hold(t *testing.T, l lock.Locker, key string, ttl time.Duration) lock.Lease {
	t.Helper()
	lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: ttl, Wait: eventTimeout})
	require.NoError(t, err)
	return lease
}

func release(t *testing.T, lease lock.Lease) {
	t.Helper()
	require.NoError(t, lease.Release(t.Context()))
}

// requireBusy checks that an Acquire without Wait returns ErrBusy.
func requireBusy(t *testing.T, l lock.Locker, key string) {
	t.Helper()
	lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: longTTL})
	requireDenied(t, lease, err, lock.ErrBusy)
}

// requireFree checks that an Acquire without Wait succeeds, and releases the key.
func requireFree(t *testing.T, l lock.Locker, key string) {
	t.Helper()
	lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: longTTL})
	require.NoError(t, err, "the key must be free")
	release(t, lease)
}

// requireDenied checks that Acquire returned no lease, and an error that matches want but no
// other error of Acquire. If want is nil, the error must match none of them, as for an invalid
// argument.
func requireDenied(t *testing.T, lease lock.Lease, err, want error) {
	t.Helper()
	if lease != nil {
		_ = lease.Release(context.WithoutCancel(t.Context()))
	}

	require.Nil(t, lease, "Acquire returned a lease")
	require.Error(t, err)
	if want != nil {
		require.ErrorIs(t, err, want)
	}

	for _, other := range []error{lock.ErrBusy, lock.ErrQueueFull, lock.ErrUnavailable} {
		if want != other {
			require.NotErrorIs(t, err, other)
		}
	}
	if want == nil {
		require.NotErrorIs(t, err, context.Canceled)
		require.NotErrorIs(t, err, context.DeadlineExceeded)
	}

	busy, ok := errors.AsType[*lock.BusyError](err)
	require.Equal(t, errors.Is(err, lock.ErrBusy) || errors.Is(err, lock.ErrQueueFull), ok, "the error must be a *lock.BusyError exactly if it matches ErrBusy or ErrQueueFull")
	if ok {
		require.GreaterOrEqual(t, busy.Ahead, 1)
	}
}

// A result describes the outcome of a background Acquire.
type result struct {
	lease lock.Lease
	err   error
	took  time.Duration
}

// acquireAsync starts an Acquire in the background.
func acquireAsync(ctx context.Context, l lock.Locker, key string, o lock.Options) <-chan result {
	results := make(chan result, 1)
	go func() {
		start := time.Now()
		lease, err := l.Acquire(ctx, key, o)
		results <- result{lease, err, time.Since(start)}
	}()
	return results
}

// enqueue starts an Acquire, and returns when that call is the n-th waiting caller.
func enqueue(ctx context.Context, t *testing.T, l lock.Locker, key string, n int) <-chan result {
	t.Helper()
	// The first waiter must outlast the set-up of a long queue on a busy machine.
	results := acquireAsync(ctx, l, key, lock.Options{TTL: longTTL, Wait: 10 * eventTimeout, MaxQueue: 1 << 20})
	awaitQueued(t, l, key, n)
	return results
}

// awaitQueued waits until n callers of l are waiting for key, which a lease of l must hold.
// While fewer are waiting, its probe briefly joins the queue.
func awaitQueued(t *testing.T, l lock.Locker, key string, n int) {
	t.Helper()
	for deadline := time.Now().Add(eventTimeout); time.Now().Before(deadline); {
		lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: longTTL, Wait: time.Millisecond, MaxQueue: n})
		if errors.Is(err, lock.ErrQueueFull) {
			return
		}
		requireDenied(t, lease, err, lock.ErrBusy)
	}
	require.Fail(t, "MaxQueue does not count the waiters", "%d calls are waiting, but MaxQueue %d does not cause ErrQueueFull", n, n)
}

// requireQueued checks that exactly n callers of l are waiting for key.
func requireQueued(t *testing.T, l lock.Locker, key string, n int) {
	t.Helper()
	if n > 0 {
		awaitQueued(t, l, key, n)
	}
	lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: longTTL, Wait: time.Millisecond, MaxQueue: n + 1})
	requireDenied(t, lease, err, lock.ErrBusy)
}

// await receives a value from c, or fails the test after limit. It counts short steps, so the limit
// grows while the process is paused or short of processors, as a Locker's wait for its store does.
func await[T any](t *testing.T, c <-chan T, limit time.Duration, what string) (v T) {
	t.Helper()
	for range limit / awaitStep {
		select {
		case v = <-c:
			return v
		case <-time.After(awaitStep):
			runtime.Gosched() // wait behind the other goroutines, as the Locker does
		}
	}
	require.Fail(t, "timeout", "waited %[2]v for %[1]s", what, limit)
	return v
}

// awaitLease returns the lease of a background Acquire that must succeed within limit.
func awaitLease(t *testing.T, c <-chan result, limit time.Duration, what string) lock.Lease {
	t.Helper()
	res := await(t, c, limit, what)
	require.NoError(t, res.err)
	return res.lease
}

// requireEnds waits until the lease's context has ended with want.
func requireEnds(t *testing.T, lease lock.Lease, want error, limit time.Duration) {
	t.Helper()
	await(t, lease.Context().Done(), limit, "the cancellation of the lease's context")
	require.ErrorIs(t, context.Cause(lease.Context()), want)
}

// requireAlive checks that the lease's context does not end for d.
func requireAlive(t *testing.T, lease lock.Lease, d time.Duration) {
	t.Helper()
	base.Sleep(lease.Context(), d)
	require.NoError(t, context.Cause(lease.Context()), "the lease's context was cancelled")
}
