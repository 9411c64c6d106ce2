package locktest

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
)

// withWork returns the Options of a waiting call with the given Work.
func withWork(work string) lock.Options {
	return lock.Options{TTL: shortTTL, Wait: eventTimeout, Work: work}
}

// holdWithWork acquires a key that is free.
func holdWithWork(t *testing.T, l lock.Locker, key, work string) lock.Lease {
	t.Helper()
	lease, err := l.Acquire(t.Context(), key, withWork(work))
	require.NoError(t, err)
	return lease
}

// enqueueWithWork starts an Acquire with Work, and returns when l reports that call as waiting.
// run is the call's name in a SameError.
func enqueueWithWork(ctx context.Context, t *testing.T, l lock.Locker, key string, o lock.Options) (results <-chan result, run string) {
	t.Helper()
	results = acquireAsync(ctx, l, key, o)
	for deadline := time.Now().Add(eventTimeout); time.Now().Before(deadline); time.Sleep(time.Millisecond) {
		lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: shortTTL, Work: o.Work, Except: o.Except})
		if same, ok := errors.AsType[*lock.SameError](err); ok {
			return results, same.Run
		}
		requireDenied(t, lease, err, lock.ErrBusy)
	}
	require.Fail(t, "a waiter causes no SameError", "a call with Work is waiting, but a call with equal Work gets no SameError")
	return nil, ""
}

// requireSame calls Acquire with and without Wait and Interrupt. Each call must immediately
// return a SameError with the same Run, which requireSame returns.
func requireSame(t *testing.T, l lock.Locker, key string, o lock.Options) (run string) {
	t.Helper()
	for _, wait := range []time.Duration{0, eventTimeout} {
		for _, o.Interrupt = range []bool{false, true} {
			o.TTL, o.Wait = shortTTL, wait
			res := await(t, acquireAsync(t.Context(), l, key, o), margin, "a SameError")
			got := sameRun(t, res)
			if run == "" {
				run = got
			}
			require.Equal(t, run, got, "SameError.Run must not change")
		}
	}
	return run
}

// sameRun checks that res is a SameError, and returns its Run.
func sameRun(t *testing.T, res result) string {
	t.Helper()
	require.Nil(t, res.lease, "Acquire returned a lease")
	same, ok := errors.AsType[*lock.SameError](res.err)
	require.True(t, ok, "not a *lock.SameError: %v", res.err)
	require.NotEmpty(t, same.Run)
	require.ErrorIs(t, res.err, lock.ErrBusy)
	require.NotErrorIs(t, res.err, lock.ErrQueueFull)
	require.NotErrorIs(t, res.err, lock.ErrUnavailable)
	return same.Run
}

// requireBusyNotSame checks that an Acquire without Wait returns a BusyError and not a SameError.
func requireBusyNotSame(t *testing.T, l lock.Locker, key string, o lock.Options) {
	t.Helper()
	o.TTL, o.Wait = shortTTL, 0
	lease, err := l.Acquire(t.Context(), key, o)
	requireDenied(t, lease, err, lock.ErrBusy)
}

// awaitBusyNotSame is like requireBusyNotSame, but first gives the backend time to remove a caller with the
// same Work that has stopped waiting.
func awaitBusyNotSame(t *testing.T, l lock.Locker, key string, o lock.Options) {
	t.Helper()
	o.TTL, o.Wait = shortTTL, 0
	require.Eventually(t, func() bool {
		lease, err := l.Acquire(t.Context(), key, o)
		require.Nil(t, lease)
		_, same := errors.AsType[*lock.SameError](err)
		return !same
	}, margin, time.Millisecond)
	requireBusyNotSame(t, l, key, o)
}

func workHeld(t *testing.T, f Fixture) { heldWork(t, f.Locker, f.Locker) }

func workHeldPeer(t *testing.T, f Fixture) { heldWork(t, f.Peer, f.Locker) }

func heldWork(t *testing.T, holder, other lock.Locker) {
	runs := make(map[string]bool)
	for range 3 {
		lease := holdWithWork(t, holder, "key", "work")
		run := requireSame(t, other, "key", withWork("work"))
		require.False(t, runs[run], "two calls have the same SameError.Run")
		runs[run] = true
		requireAlive(t, lease, 0)
		requireBusyNotSame(t, other, "key", lock.Options{Work: "work", Except: []string{run}}) // No rejected call has stayed in the queue.
		release(t, lease)
		requireFree(t, other, "key")
	}
}

func workWaits(t *testing.T, f Fixture) { waitingWork(t, f.Locker, f.Locker) }

func workWaitsPeer(t *testing.T, f Fixture) { waitingWork(t, f.Peer, f.Locker) }

func waitingWork(t *testing.T, first, other lock.Locker) {
	lease := holdWithWork(t, first, "key", "before")
	waiter, run := enqueueWithWork(t.Context(), t, first, "key", withWork("work"))
	require.Equal(t, run, requireSame(t, other, "key", withWork("work")))
	release(t, lease)
	res := await(t, waiter, eventTimeout, "the waiter's lease")
	require.NoError(t, res.err)
	require.Equal(t, run, requireSame(t, other, "key", withWork("work")), "SameError.Run must not change when the waiter gets the key")
	release(t, res.lease)
	requireFree(t, other, "key")
}

// workDiffers checks that a call with different or empty Work is rejected or queued as usual.
func workDiffers(t *testing.T, f Fixture) {
	works := []string{"", "work", "Work", "work ", "x.work", "x:work", "\x00", "\xff"}
	for _, l := range f.lockers() {
		for _, held := range works {
			lease, err := f.Locker.Acquire(t.Context(), "key", interrupting(held)) // The key is free, so no holder is interrupted.
			require.NoError(t, err)
			for _, work := range works {
				if work == "" || work != held {
					requireBusyNotSame(t, l, "key", lock.Options{Work: work})
					requireBusyNotSame(t, l, "key", lock.Options{Work: work, Interrupt: true})
				}
			}
			release(t, lease)
		}
	}

	lease := holdWithWork(t, f.Locker, "key", "a")
	b, _ := enqueueWithWork(t.Context(), t, f.Locker, "key", withWork("b"))
	c, _ := enqueueWithWork(t.Context(), t, f.Locker, "key", withWork("c"))

	for _, waiter := range []<-chan result{b, c} {
		requireBusyNotSame(t, f.Locker, "key", lock.Options{Work: "d"})
		requireBusyNotSame(t, f.Locker, "key", lock.Options{})
		release(t, lease)
		lease = awaitLease(t, waiter, eventTimeout, "the lease of a waiter with different Work")
	}
	release(t, lease)
	requireFree(t, f.Locker, "key")
}

func workExcepted(t *testing.T, f Fixture) { exceptedWork(t, f.Locker, f.Locker) }

func workExceptedPeer(t *testing.T, f Fixture) { exceptedWork(t, f.Peer, f.Locker) }

func exceptedWork(t *testing.T, holder, other lock.Locker) {
	lease := holdWithWork(t, holder, "key", "work")
	run := requireSame(t, other, "key", withWork("work"))

	o := withWork("work")
	o.Except = []string{"another"}
	require.Equal(t, run, requireSame(t, other, "key", o))

	// Except exempts only the runs that it names. A waiting call with the same Work still
	// causes a SameError.
	o.Except = []string{"another", run}
	requireBusyNotSame(t, other, "key", o)
	waiter, second := enqueueWithWork(t.Context(), t, other, "key", o)
	require.NotEqual(t, run, second)
	require.Equal(t, second, requireSame(t, other, "key", o))

	o.Except = []string{second, run}
	requireBusyNotSame(t, other, "key", o)
	select {
	case res := <-waiter:
		require.Fail(t, "the wait ended while the key was held", "%v", res.err)
	default:
	}

	release(t, lease)
	res := await(t, waiter, eventTimeout, "the waiter's lease")
	require.NoError(t, res.err)
	require.Equal(t, second, requireSame(t, holder, "key", withWork("work")))
	release(t, res.lease)
	requireFree(t, holder, "key")
}

// workEnds checks that a call causes no SameError after its release, or soon after its wait has
// ended.
func workEnds(t *testing.T, f Fixture) { endedWork(t, f.Locker, f.Locker) }

func workEndsPeer(t *testing.T, f Fixture) { endedWork(t, f.Peer, f.Locker) }

func endedWork(t *testing.T, first, other lock.Locker) {
	for range 3 {
		release(t, holdWithWork(t, first, "key", "work"))
		lease, err := other.Acquire(t.Context(), "key", lock.Options{TTL: shortTTL, Work: "work"})
		require.NoError(t, err, "the earlier call with this Work has finished")
		release(t, lease)
	}

	lease := holdWithWork(t, other, "key", "before")
	ctx, cancel := context.WithCancelCause(t.Context())
	cancelled, _ := enqueueWithWork(ctx, t, first, "key", withWork("work"))

	cancel(errCancelled)
	res := await(t, cancelled, margin, "the end of a cancelled wait")
	requireDenied(t, res.lease, res.err, errCancelled)
	awaitBusyNotSame(t, other, "key", lock.Options{Work: "work"})

	short := withWork("work")
	short.Wait = 300 * time.Millisecond
	res = await(t, acquireAsync(t.Context(), first, "key", short), short.Wait+margin, "the end of the wait")
	requireDenied(t, res.lease, res.err, lock.ErrBusy)
	awaitBusyNotSame(t, other, "key", lock.Options{Work: "work"})

	release(t, lease)
	requireFree(t, other, "key")
}

func workOnce(t *testing.T, f Fixture) { checkConcurrentEqualWork(t, f.Locker) }

func workOncePeer(t *testing.T, f Fixture) { checkConcurrentEqualWork(t, f.Locker, f.Peer) }

// checkConcurrentEqualWork starts many concurrent calls with the same Work, for a free key and for a held
// key. One call must get the key, and all others must get a SameError that names that call.
func checkConcurrentEqualWork(t *testing.T, lockers ...lock.Locker) {
	const n = 24
	for round := range 10 {
		var before lock.Lease
		if round%2 == 1 {
			before = holdWithWork(t, lockers[0], "key", "before")
		}

		results := make(chan result, n)
		for i := range n {
			go func() {
				lease, err := lockers[i%len(lockers)].Acquire(t.Context(), "key", withWork("work"))
				results <- result{lease: lease, err: err}
			}()
		}

		var lease lock.Lease
		run, rejected := "", 0
		for range n {
			if rejected == n-1 && before != nil {
				release(t, before)
			}
			res := await(t, results, eventTimeout, "the result of a call with equal Work")
			if res.err == nil {
				require.Nil(t, lease, "two calls got the key")
				lease = res.lease
				continue
			}

			got := sameRun(t, res)
			rejected++
			if rejected == 1 {
				run = got
			}
			require.Equal(t, run, got, "SameError.Run must not change")
		}

		require.NotNil(t, lease)
		require.Equal(t, n-1, rejected)
		release(t, lease)
	}
	requireFree(t, lockers[0], "key")
}
