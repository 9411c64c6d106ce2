package locktest

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/middleware/lock"
)

// doing returns the Options of a waiting call with the given Work.
func doing(work string) lock.Options {
	return lock.Options{TTL: shortTTL, Wait: patience, Work: work}
}

// holdDoing acquires a key that is free.
func holdDoing(t *testing.T, l lock.Locker, key, work string) lock.Lease {
	t.Helper()
	lease, err := l.Acquire(t.Context(), key, doing(work))
	require.NoError(t, err)
	return lease
}

// enqueueDoing starts an Acquire with Work, and returns when l reports that call as waiting.
// run is the call's name in a SameError.
func enqueueDoing(ctx context.Context, t *testing.T, l lock.Locker, key string, o lock.Options) (answers <-chan answer, run string) {
	t.Helper()
	answers = ask(ctx, l, key, o)
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); {
		lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: shortTTL, Work: o.Work, Except: o.Except})
		if same, ok := base.As[*lock.SameError](err); ok {
			return answers, same.Run
		}
		requireDenied(t, lease, err, lock.ErrBusy)
	}
	require.Fail(t, "who waits is not told of", "of a call that waits with Work no other with the same is told")
	return nil, ""
}

// requireSame calls Acquire with and without Wait and Interrupt. Each call must immediately
// return a SameError with the same Run, which requireSame returns.
func requireSame(t *testing.T, l lock.Locker, key string, o lock.Options) (run string) {
	t.Helper()
	for _, wait := range []time.Duration{0, patience} {
		for _, o.Interrupt = range []bool{false, true} {
			o.TTL, o.Wait = shortTTL, wait
			a := await(t, ask(t.Context(), l, key, o), margin, "the answer that somebody does the same")
			got := sameRun(t, a)
			if run == "" {
				run = got
			}
			require.Equal(t, run, got, "the name of the run")
		}
	}
	return run
}

// sameRun checks that a is a SameError, and returns its Run.
func sameRun(t *testing.T, a answer) string {
	t.Helper()
	require.Nil(t, a.lease, "a lease was given out")
	same, ok := base.As[*lock.SameError](a.err)
	require.True(t, ok, "not a *lock.SameError: %v", a.err)
	require.NotEmpty(t, same.Run)
	require.ErrorIs(t, a.err, lock.ErrBusy)
	require.NotErrorIs(t, a.err, lock.ErrQueueFull)
	require.NotErrorIs(t, a.err, lock.ErrUnavailable)
	return same.Run
}

// requireOther checks that an Acquire without Wait returns a BusyError and not a SameError.
func requireOther(t *testing.T, l lock.Locker, key string, o lock.Options) {
	t.Helper()
	o.TTL, o.Wait = shortTTL, 0
	lease, err := l.Acquire(t.Context(), key, o)
	requireDenied(t, lease, err, lock.ErrBusy)
}

// awaitOther is like requireOther, but first gives the backend time to remove a caller with the
// same Work that has stopped waiting.
func awaitOther(t *testing.T, l lock.Locker, key string, o lock.Options) {
	t.Helper()
	o.TTL, o.Wait = shortTTL, 0
	require.Eventually(t, func() bool {
		lease, err := l.Acquire(t.Context(), key, o)
		require.Nil(t, lease)
		_, same := base.As[*lock.SameError](err)
		return !same
	}, margin, time.Millisecond)
	requireOther(t, l, key, o)
}

func workHeld(t *testing.T, f Fixture) { heldWork(t, f.Locker, f.Locker) }

func workHeldPeer(t *testing.T, f Fixture) { heldWork(t, f.Peer, f.Locker) }

func heldWork(t *testing.T, holder, other lock.Locker) {
	runs := make(map[string]bool)
	for range 3 {
		lease := holdDoing(t, holder, "key", "work")
		run := requireSame(t, other, "key", doing("work"))
		require.False(t, runs[run], "two calls have one name")
		runs[run] = true
		requireAlive(t, lease, 0)
		requireOther(t, other, "key", lock.Options{Work: "work", Except: []string{run}}) // No rejected call has stayed in the queue.
		release(t, lease)
		requireFree(t, other, "key")
	}
}

func workWaits(t *testing.T, f Fixture) { waitingWork(t, f.Locker, f.Locker) }

func workWaitsPeer(t *testing.T, f Fixture) { waitingWork(t, f.Peer, f.Locker) }

func waitingWork(t *testing.T, waiter, other lock.Locker) {
	lease := holdDoing(t, waiter, "key", "before")
	waits, run := enqueueDoing(t.Context(), t, waiter, "key", doing("work"))
	require.Equal(t, run, requireSame(t, other, "key", doing("work")))
	release(t, lease)
	a := await(t, waits, patience, "the waiter's turn")
	require.NoError(t, a.err)
	require.Equal(t, run, requireSame(t, other, "key", doing("work")), "the run keeps its name when its turn comes")
	release(t, a.lease)
	requireFree(t, other, "key")
}

// workDiffers checks that a call with different or empty Work is rejected or queued as usual.
func workDiffers(t *testing.T, f Fixture) {
	works := []string{"", "work", "Work", "work ", "x.work", "x:work", "\x00", "\xff"}
	for _, l := range f.lockers() {
		for _, held := range works {
			lease, err := f.Locker.Acquire(t.Context(), "key", pressing(held)) // The key is free, so no holder is interrupted.
			require.NoError(t, err)
			for _, work := range works {
				if work == "" || work != held {
					requireOther(t, l, "key", lock.Options{Work: work})
					requireOther(t, l, "key", lock.Options{Work: work, Interrupt: true})
				}
			}
			release(t, lease)
		}
	}

	lease := holdDoing(t, f.Locker, "key", "a")
	b, _ := enqueueDoing(t.Context(), t, f.Locker, "key", doing("b"))
	c, _ := enqueueDoing(t.Context(), t, f.Locker, "key", doing("c"))
	for _, waits := range []<-chan answer{b, c} {
		requireOther(t, f.Locker, "key", lock.Options{Work: "d"})
		requireOther(t, f.Locker, "key", lock.Options{})
		release(t, lease)
		lease = awaitLease(t, waits, patience, "the turn of a waiter with work of its own")
	}
	release(t, lease)
	requireFree(t, f.Locker, "key")
}

func workExcepted(t *testing.T, f Fixture) { exceptedWork(t, f.Locker, f.Locker) }

func workExceptedPeer(t *testing.T, f Fixture) { exceptedWork(t, f.Peer, f.Locker) }

func exceptedWork(t *testing.T, holder, other lock.Locker) {
	lease := holdDoing(t, holder, "key", "work")
	run := requireSame(t, other, "key", doing("work"))
	o := doing("work")
	o.Except = []string{"another"}
	require.Equal(t, run, requireSame(t, other, "key", o))

	// Except exempts only the runs that it names. A waiting call with the same Work still
	// causes a SameError.
	o.Except = []string{"another", run}
	requireOther(t, other, "key", o)
	waits, second := enqueueDoing(t.Context(), t, other, "key", o)
	require.NotEqual(t, run, second)
	require.Equal(t, second, requireSame(t, other, "key", o))

	o.Except = []string{second, run}
	requireOther(t, other, "key", o)
	select {
	case a := <-waits:
		require.Fail(t, "the wait is over while the key is held", "%v", a.err)
	default:
	}
	release(t, lease)
	a := await(t, waits, patience, "the waiter's turn")
	require.NoError(t, a.err)
	require.Equal(t, second, requireSame(t, holder, "key", doing("work")))
	release(t, a.lease)
	requireFree(t, holder, "key")
}

// workEnds checks that a call causes no SameError after its release, or soon after its wait has
// ended.
func workEnds(t *testing.T, f Fixture) { endedWork(t, f.Locker, f.Locker) }

func workEndsPeer(t *testing.T, f Fixture) { endedWork(t, f.Peer, f.Locker) }

func endedWork(t *testing.T, first, other lock.Locker) {
	for range 3 {
		release(t, holdDoing(t, first, "key", "work"))
		lease, err := other.Acquire(t.Context(), "key", lock.Options{TTL: shortTTL, Work: "work"})
		require.NoError(t, err, "the work before is over")
		release(t, lease)
	}
	lease := holdDoing(t, other, "key", "before")
	ctx, cancel := context.WithCancelCause(t.Context())
	leaver, _ := enqueueDoing(ctx, t, first, "key", doing("work"))
	cancel(errGone)
	a := await(t, leaver, margin, "the end of a cancelled wait")
	requireDenied(t, a.lease, a.err, errGone)
	awaitOther(t, other, "key", lock.Options{Work: "work"})

	short := doing("work")
	short.Wait = 300 * time.Millisecond
	a = await(t, ask(t.Context(), first, "key", short), short.Wait+margin, "the end of the wait")
	requireDenied(t, a.lease, a.err, lock.ErrBusy)
	awaitOther(t, other, "key", lock.Options{Work: "work"})
	release(t, lease)
	requireFree(t, other, "key")
}

func workOnce(t *testing.T, f Fixture) { manyDoTheSame(t, f.Locker) }

func workOncePeer(t *testing.T, f Fixture) { manyDoTheSame(t, f.Locker, f.Peer) }

// manyDoTheSame starts many concurrent calls with the same Work, for a free key and for a held
// key. One call must get the key, and all others must get a SameError that names that call.
func manyDoTheSame(t *testing.T, lockers ...lock.Locker) {
	const n = 24
	for round := range 10 {
		var before lock.Lease
		if round%2 == 1 {
			before = holdDoing(t, lockers[0], "key", "before")
		}
		answers := make(chan answer, n)
		for i := range n {
			go func() {
				lease, err := lockers[i%len(lockers)].Acquire(t.Context(), "key", doing("work"))
				answers <- answer{lease: lease, err: err}
			}()
		}
		var lease lock.Lease
		run, told := "", 0
		for range n {
			if told == n-1 && before != nil {
				release(t, before)
			}
			a := await(t, answers, patience, "the answer to one of many that do the same")
			if a.err == nil {
				require.Nil(t, lease, "two got the key")
				lease = a.lease
				continue
			}
			got := sameRun(t, a)
			if told++; told == 1 {
				run = got
			}
			require.Equal(t, run, got, "the name of the run")
		}
		require.NotNil(t, lease)
		require.Equal(t, n-1, told)
		release(t, lease)
	}
	requireFree(t, lockers[0], "key")
}
