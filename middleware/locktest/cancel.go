package locktest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
)

var errCancelled = errors.New("locktest: the caller has cancelled")

func doneContext(t *testing.T, f Fixture) {
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(errCancelled)
	all := []lock.Options{
		{TTL: longTTL},
		{TTL: longTTL, Wait: eventTimeout},
		{TTL: longTTL, Wait: eventTimeout, MaxQueue: 1},
	}
	requireCause := func(o lock.Options) {
		t.Helper()
		res := await(t, acquireAsync(ctx, f.Locker, "key", o), margin, "the result of a call with a cancelled context")
		requireDenied(t, res.lease, res.err, errCancelled)
	}

	for _, o := range all {
		requireCause(o)
		requireFree(t, f.Locker, "key")
	}

	lease := hold(t, f.Locker, "key", longTTL)
	for _, o := range all {
		requireCause(o)
	}

	waiter := enqueue(t.Context(), t, f.Locker, "key", 1)
	for _, o := range all {
		requireCause(o)
	}

	release(t, lease)
	release(t, awaitLease(t, waiter, eventTimeout, "the waiter's lease"))
	requireFree(t, f.Locker, "key")
}

func cancelWaiting(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", longTTL)
	ctx, cancel := context.WithCancelCause(t.Context())
	cancelled := enqueue(ctx, t, f.Locker, "key", 1)
	remaining := enqueue(t.Context(), t, f.Locker, "key", 2)
	cancel(errCancelled)
	res := await(t, cancelled, margin, "the end of a cancelled wait")
	requireDenied(t, res.lease, res.err, errCancelled)
	requireQueued(t, f.Locker, "key", 1) // The cancelled caller has left the queue.
	release(t, lease)
	release(t, awaitLease(t, remaining, eventTimeout, "the next waiter's lease"))
	requireFree(t, f.Locker, "key")
}

func cancelWaitingPeer(t *testing.T, f Fixture) {
	for round := range 6 {
		lease := hold(t, f.Peer, "key", longTTL)
		ctx, cancel := context.WithCancelCause(t.Context())
		contexts := []context.Context{ctx, t.Context()}
		waiters := make([]<-chan result, 2)
		for i := range waiters {
			// Alternate between cancelling the first and the second local caller, because the
			// backend may have an entry only for the first.
			caller := (i + round) % 2
			waiters[caller] = acquireAsync(contexts[caller], f.Locker, "key", lock.Options{TTL: longTTL, Wait: eventTimeout})
			spin(2 * time.Millisecond)
		}

		cancel(errCancelled)
		res := await(t, waiters[0], margin, "the end of a cancelled wait")
		requireDenied(t, res.lease, res.err, errCancelled)

		release(t, lease)
		release(t, awaitLease(t, waiters[1], eventTimeout, "the remaining waiter's lease"))
		requireFree(t, f.Peer, "key")
	}
}

func deadlineWaiting(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", longTTL)
	const limit = 50 * time.Millisecond
	for _, want := range []error{context.DeadlineExceeded, errCancelled} {
		ctx, cancel := context.WithTimeoutCause(t.Context(), limit, want)
		res := await(t, acquireAsync(ctx, f.Locker, "key", lock.Options{TTL: longTTL, Wait: eventTimeout}), limit+margin, "the end of a wait at its deadline")
		requireDenied(t, res.lease, res.err, want)
		cancel()
	}
	release(t, lease)
	requireFree(t, f.Locker, "key")
}

func cancelAnyMoment(t *testing.T, f Fixture) {
	start := time.Now()
	for range 10 {
		release(t, hold(t, f.Locker, "key", longTTL))
	}
	usual := time.Since(start) / 10

	for round := range 200 {
		ctx, cancel := context.WithCancelCause(t.Context())
		o := lock.Options{TTL: longTTL, Wait: eventTimeout}
		if round%2 == 1 {
			o.Work = fmt.Sprint("round ", round)
		}

		results := acquireAsync(ctx, f.Locker, "key", o)
		spin(rand.N(usual + 1))
		cancel(errCancelled)

		res := await(t, results, eventTimeout, "the result of a cancelled call")
		if res.err == nil {
			release(t, res.lease)
		} else {
			requireDenied(t, res.lease, res.err, errCancelled)
		}
		requireSoonFree(t, f)
	}
}

func cancelWhenGranted(t *testing.T, f Fixture) {
	delay := time.Microsecond // converges on the duration of a hand-off
	for range 200 {
		lease := hold(t, f.Locker, "key", longTTL)
		ctx, cancel := context.WithCancelCause(t.Context())
		cancelled := enqueue(ctx, t, f.Locker, "key", 1)
		remaining := enqueue(t.Context(), t, f.Locker, "key", 2)

		released := make(chan error, 1)
		go func() { released <- lease.Release(t.Context()) }()
		spin(delay/2 + rand.N(delay+1))
		cancel(errCancelled)
		require.NoError(t, <-released)

		res := await(t, cancelled, eventTimeout, "the result of a cancelled waiter")
		if res.err == nil {
			release(t, res.lease)
			delay -= delay / 8
		} else {
			requireDenied(t, res.lease, res.err, errCancelled)
			delay += delay/8 + time.Microsecond
		}
		release(t, awaitLease(t, remaining, eventTimeout, "the next waiter's lease"))
	}
	requireFree(t, f.Locker, "key")
}

func cancelWhenReleasedPeer(t *testing.T, f Fixture) {
	for range 40 {
		lease := hold(t, f.Peer, "key", longTTL)
		ctx, cancel := context.WithCancelCause(t.Context())
		cancelled := acquireAsync(ctx, f.Locker, "key", lock.Options{TTL: longTTL, Wait: eventTimeout})

		released := make(chan error, 1)
		go func() { released <- lease.Release(t.Context()) }()
		spin(rand.N(2 * time.Millisecond))
		cancel(errCancelled)
		require.NoError(t, <-released)

		res := await(t, cancelled, eventTimeout, "the result of a cancelled waiter")
		if res.err == nil {
			release(t, res.lease)
		} else {
			requireDenied(t, res.lease, res.err, errCancelled)
		}
		requireSoonFree(t, f)
	}
}

// cancelAffectsOnlyItsCall checks that a cancelled call does not fail the calls that share its
// round trip.
func cancelAffectsOnlyItsCall(t *testing.T, f Fixture) {
	for range 20 {
		ctx, cancel := context.WithCancelCause(t.Context())
		var cancelled, remaining []<-chan result
		for range 10 {
			cancelled = append(cancelled, acquireAsync(ctx, f.Locker, "key", lock.Options{TTL: longTTL}))
			remaining = append(remaining, acquireAsync(t.Context(), f.Locker, "key", lock.Options{TTL: longTTL}))
		}

		cancel(errCancelled)
		var leases []lock.Lease
		for i, c := range append(cancelled, remaining...) {
			res := await(t, c, eventTimeout, "the result of a call without Wait")
			switch {
			case res.err == nil:
				leases = append(leases, res.lease)
			case i < len(cancelled) && errors.Is(res.err, errCancelled):
			default:
				requireDenied(t, res.lease, res.err, lock.ErrBusy)
			}
		}

		require.LessOrEqual(t, len(leases), 1)
		for _, lease := range leases {
			release(t, lease)
		}
		requireSoonFree(t, f)
	}
}

// requireSoonFree acquires the key through every Locker. It allows time for the clean-up of a
// cancelled call, but less than that call's TTL.
func requireSoonFree(t *testing.T, f Fixture) {
	t.Helper()
	for _, l := range f.lockers() {
		lease, err := l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL, Wait: 5 * margin})
		require.NoError(t, err, "an abandoned call has left the key held")
		release(t, lease)
	}
}

// spin waits for d, which can be as short as a microsecond. It sleeps if d is long, because a
// spinning goroutine delays the network I/O of the whole process. It also sleeps if the clock
// stands still, as a fake clock does while a goroutine runs.
func spin(d time.Duration) {
	start := time.Now()
	runtime.Gosched()
	if d >= time.Millisecond || time.Since(start) == 0 {
		time.Sleep(d)
		return
	}
	for time.Since(start) < d {
		runtime.Gosched()
	}
}
