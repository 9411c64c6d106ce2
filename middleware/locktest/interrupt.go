package locktest

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
)

func interruptHolder(t *testing.T, f Fixture) { interrupted(t, f, f.Locker, f.Locker) }

func interruptPeer(t *testing.T, f Fixture) { interrupted(t, f, f.Locker, f.Peer) }

func interrupted(t *testing.T, f Fixture, holder, other lock.Locker) {
	lease := hold(t, holder, "key", shortTTL)
	interrupt(t, other, "key", true)
	requireEnds(t, lease, lock.ErrInterrupted, f.shortTTL()+margin)
	interrupt(t, other, "key", true)

	// An interrupted holder keeps the key until it calls Release.
	got, err := other.Acquire(t.Context(), "key", lock.Options{TTL: shortTTL, Wait: shortTTL + f.shortTTL()})
	requireDenied(t, got, err, lock.ErrBusy)
	release(t, lease)
	require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrInterrupted)
	requireFree(t, other, "key")
}

func interrupt(t *testing.T, l lock.Locker, key string, want bool) {
	t.Helper()
	held, err := l.Interrupt(t.Context(), key)
	require.NoError(t, err)
	require.Equal(t, want, held, "Interrupt must report whether the key is held")
}

func interruptFree(t *testing.T, f Fixture) {
	for _, l := range f.lockers() {
		interrupt(t, l, "key", false)
	}
	release(t, hold(t, f.Locker, "key", shortTTL))
	for _, l := range f.lockers() {
		interrupt(t, l, "key", false)
	}
	lease := hold(t, f.Locker, "key", shortTTL)
	requireAlive(t, lease, shortTTL+f.shortTTL())
	release(t, lease)
}

func interruptSparesWaiters(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", shortTTL)
	waiter := acquireAsync(t.Context(), f.Locker, "key", lock.Options{TTL: shortTTL, Wait: eventTimeout})
	awaitQueued(t, f.Locker, "key", 1)
	interrupt(t, f.Locker, "key", true)
	requireEnds(t, lease, lock.ErrInterrupted, f.shortTTL()+margin)
	requireQueued(t, f.Locker, "key", 1)
	release(t, lease)
	lease = awaitLease(t, waiter, eventTimeout, "the waiter's lease")
	requireAlive(t, lease, shortTTL+f.shortTTL())
	release(t, lease)
}

func interruptSparesNext(t *testing.T, f Fixture) {
	for _, l := range f.lockers() {
		lease := hold(t, f.Locker, "key", shortTTL)
		interrupt(t, f.Peer, "key", true)
		release(t, lease) // The interrupt may not have arrived yet.
		next := hold(t, l, "key", shortTTL)
		requireAlive(t, next, shortTTL+f.shortTTL())
		release(t, next)
	}
}

// stopsWithin returns the time limit for an interrupt, which must arrive by the next renewal.
func (f Fixture) stopsWithin() time.Duration { return f.shortTTL()/3 + margin }

// interrupting returns the Options of a call that waits and interrupts the holder.
func interrupting(work string) lock.Options {
	o := withWork(work)
	o.Interrupt = true
	return o
}

func acquireInterrupts(t *testing.T, f Fixture) { checkAcquireInterrupts(t, f, f.Locker, f.Locker) }

func acquireInterruptsPeer(t *testing.T, f Fixture) { checkAcquireInterrupts(t, f, f.Peer, f.Locker) }

func checkAcquireInterrupts(t *testing.T, f Fixture, holder, other lock.Locker) {
	for _, works := range [][2]string{{"", ""}, {"a", "b"}, {"", "b"}} {
		lease := holdWithWork(t, holder, "key", works[0])
		interrupter := acquireAsync(t.Context(), other, "key", interrupting(works[1]))
		requireEnds(t, lease, lock.ErrInterrupted, f.stopsWithin())

		// An interrupted holder keeps the key until it calls Release.
		select {
		case res := <-interrupter:
			require.Fail(t, "the wait ended before the holder's Release", "%v", res.err)
		case <-time.After(shortTTL * 3 / 2):
		}

		release(t, lease)
		res := await(t, interrupter, eventTimeout, "the interrupting call's lease")
		require.NoError(t, res.err)
		requireAlive(t, res.lease, shortTTL)
		release(t, res.lease)
	}
	requireFree(t, other, "key")
}

func acquireInterruptsNext(t *testing.T, f Fixture) { checkAcquireInterruptsNext(t, f, f.Locker) }

func acquireInterruptsNextPeer(t *testing.T, f Fixture) { checkAcquireInterruptsNext(t, f, f.Peer) }

// checkAcquireInterruptsNext queues an interrupting call behind another waiting call. The holder must be
// interrupted, and so must the waiting call when it gets the key. Across processes, the
// interrupting call can get the key first, so checkAcquireInterruptsNext runs several rounds.
func checkAcquireInterruptsNext(t *testing.T, f Fixture, other lock.Locker) {
	for round, interruptions := 0, 0; interruptions < 3 && round < 20; round++ {
		lease := holdWithWork(t, f.Locker, "key", "a")
		waiter, _ := enqueueWithWork(t.Context(), t, f.Locker, "key", withWork("b"))

		interrupter := acquireAsync(t.Context(), other, "key", interrupting("c"))
		requireEnds(t, lease, lock.ErrInterrupted, f.stopsWithin())

		release(t, lease)
		var res result
		select {
		case res = <-waiter:
			require.NoError(t, res.err)
			requireEnds(t, res.lease, lock.ErrInterrupted, f.stopsWithin())
			interruptions++
			release(t, res.lease)
			res = await(t, interrupter, eventTimeout, "the interrupting call's lease")
			require.NoError(t, res.err)
			requireAlive(t, res.lease, 0)
		case res = <-interrupter:
			require.NoError(t, res.err)
			require.NotSame(t, f.Locker, other, "the call has overtaken an earlier call of its process")
			release(t, res.lease)
			res = await(t, waiter, eventTimeout, "the waiter's lease")
			require.NoError(t, res.err)
		case <-time.After(eventTimeout):
			require.Fail(t, "no waiter got the key")
		}
		release(t, res.lease)
	}
	requireFree(t, other, "key")
}

// interruptEndsAtGrant checks that an interrupting call interrupts neither its own lease nor later
// holders.
func interruptEndsAtGrant(t *testing.T, f Fixture) {
	for _, l := range f.lockers() {
		lease := holdWithWork(t, f.Locker, "key", "a")
		interrupter := acquireAsync(t.Context(), l, "key", interrupting("b"))
		requireEnds(t, lease, lock.ErrInterrupted, f.stopsWithin())

		behind := acquireAsync(t.Context(), l, "key", withWork("c"))
		release(t, lease)
		for range 2 {
			var res result
			select {
			case res = <-interrupter:
				interrupter = nil
			case res = <-behind:
				require.Nil(t, interrupter, "the call has overtaken an earlier call of its process")
			case <-time.After(eventTimeout):
				require.Fail(t, "no waiter got the key")
			}
			require.NoError(t, res.err)
			requireAlive(t, res.lease, shortTTL)
			release(t, res.lease)
		}
	}
}

func equalWorkNotInterrupted(t *testing.T, f Fixture) {
	checkEqualWorkNotInterrupted(t, f.Locker, f.Locker)
}

func equalWorkNotInterruptedPeer(t *testing.T, f Fixture) {
	checkEqualWorkNotInterrupted(t, f.Peer, f.Locker)
}

func checkEqualWorkNotInterrupted(t *testing.T, holder, other lock.Locker) {
	lease := holdWithWork(t, holder, "key", "work")
	waiter, run := enqueueWithWork(t.Context(), t, holder, "key", withWork("waits"))
	for range 3 {
		requireSame(t, other, "key", interrupting("work"))
		require.Equal(t, run, requireSame(t, other, "key", interrupting("waits")))
	}
	requireAlive(t, lease, shortTTL)
	release(t, lease)
	lease = awaitLease(t, waiter, eventTimeout, "the waiter's lease")
	requireAlive(t, lease, shortTTL)
	release(t, lease)

	// With AnyRun, the call waits for a holder with the same Work, and does not interrupt it.
	lease = holdWithWork(t, holder, "key", "work")
	o := interrupting("work")
	o.Except = []string{lock.AnyRun}
	behind := acquireAsync(t.Context(), other, "key", o)
	requireAlive(t, lease, shortTTL)
	release(t, lease)
	lease = awaitLease(t, behind, eventTimeout, "the lease of the waiter with equal Work")
	requireAlive(t, lease, 0)
	release(t, lease)
}

func tryDoesNotInterrupt(t *testing.T, f Fixture) {
	for _, l := range f.lockers() {
		lease := holdWithWork(t, f.Locker, "key", "a")
		for _, work := range []string{"", "b"} {
			requireBusyNotSame(t, l, "key", lock.Options{Work: work, Interrupt: true})
		}
		requireAlive(t, lease, shortTTL)
		release(t, lease)
	}
}

func abandonedInterrupt(t *testing.T, f Fixture) { checkAbandonedInterrupt(t, f, f.Locker, f.Locker) }

func abandonedInterruptPeer(t *testing.T, f Fixture) { checkAbandonedInterrupt(t, f, f.Peer, f.Locker) }

// checkAbandonedInterrupt checks that an interrupting call has no effect on later holders after its wait has
// ended.
func checkAbandonedInterrupt(t *testing.T, f Fixture, holder, other lock.Locker) {
	for _, cancelled := range []bool{true, false} {
		lease := holdWithWork(t, holder, "key", "a")
		waiter, _ := enqueueWithWork(t.Context(), t, holder, "key", withWork("b"))
		ctx, cancel := context.WithCancelCause(t.Context())
		defer cancel(nil)
		o, want := interrupting("c"), errCancelled
		if !cancelled {
			o.Wait, want = 2*shortTTL, lock.ErrBusy
		}

		interrupter := acquireAsync(ctx, other, "key", o)
		requireEnds(t, lease, lock.ErrInterrupted, f.stopsWithin())

		if cancelled {
			cancel(errCancelled)
		}
		res := await(t, interrupter, 2*shortTTL+margin, "the end of a wait")
		requireDenied(t, res.lease, res.err, want)

		release(t, lease)
		res = await(t, waiter, eventTimeout, "the waiter's lease")
		require.NoError(t, res.err)
		requireAlive(t, res.lease, shortTTL)
		release(t, res.lease)

		next := holdWithWork(t, other, "key", "d")
		requireAlive(t, next, shortTTL)
		release(t, next)
	}
}
