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

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/middleware/lock"
)

func tryIsAnswered(t *testing.T, f Fixture) { try(t, f.Locker, f.Locker) }

func tryIsAnsweredPeer(t *testing.T, f Fixture) { try(t, f.Peer, f.Locker) }

func try(t *testing.T, holder, other lock.Locker) {
	lease := hold(t, holder, "key", longTTL)
	a := await(t, ask(t.Context(), other, "key", lock.Options{TTL: longTTL}), margin, "the answer to a try")
	requireDenied(t, a.lease, a.err, lock.ErrBusy)
	requireAlive(t, lease, 0)
	release(t, lease)
	requireFree(t, other, "key")
}

func oneTryWins(t *testing.T, f Fixture) { tries(t, f.Locker) }

func oneTryWinsPeer(t *testing.T, f Fixture) { tries(t, f.Locker, f.Peer) }

func tries(t *testing.T, lockers ...lock.Locker) {
	for range 10 {
		var answers []<-chan answer
		for i := range 50 {
			answers = append(answers, ask(t.Context(), lockers[i%len(lockers)], "key", lock.Options{TTL: longTTL}))
		}
		var leases []lock.Lease
		for _, c := range answers {
			if a := await(t, c, margin, "the answer to a try"); a.err == nil {
				leases = append(leases, a.lease)
			} else {
				requireDenied(t, a.lease, a.err, lock.ErrBusy)
			}
		}
		require.Len(t, leases, 1)
		release(t, leases[0])
	}
}

func tryNeitherQueuesNorOvertakes(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", longTTL)
	for range 20 {
		waiter := enqueue(t.Context(), t, f.Locker, "key", 1)
		for range 3 {
			got, err := f.Locker.Acquire(t.Context(), "key", lock.Options{TTL: longTTL, MaxQueue: 1})
			requireDenied(t, got, err, lock.ErrBusy)
			requireAhead(t, err, 2)
		}
		requireQueued(t, f.Locker, "key", 1)

		release(t, lease)
		requireBusy(t, f.Locker, "key") // The key belongs to the waiter, even before its Acquire returns.
		lease = awaitLease(t, waiter, patience, "the waiter's turn")
	}
	release(t, lease)
	requireFree(t, f.Locker, "key")
}

// requireAhead checks BusyError.Ahead, which is exact if the holder is in the same process.
func requireAhead(t *testing.T, err error, want int) {
	t.Helper()
	busy, ok := base.As[*lock.BusyError](err)
	require.True(t, ok)
	require.Equal(t, want, busy.Ahead, "the holder and those waiting before")
}

func waitEnds(t *testing.T, f Fixture) {
	boundedWait(t, f, f.Locker, longTTL, 300*time.Millisecond)
}

func waitEndsPeer(t *testing.T, f Fixture) {
	boundedWait(t, f, f.Peer, longTTL, 300*time.Millisecond)
}

func waitOutlastsTTL(t *testing.T, f Fixture) {
	boundedWait(t, f, f.Locker, f.shortTTL(), 3*f.shortTTL())
}

func waitOutlastsTTLPeer(t *testing.T, f Fixture) {
	boundedWait(t, f, f.Peer, f.shortTTL(), 3*f.shortTTL())
}

// boundedWait queues many callers for a key that stays held. Each must be rejected after its
// own Wait, regardless of its queue position.
func boundedWait(t *testing.T, f Fixture, holder lock.Locker, ttl, wait time.Duration) {
	lease := hold(t, holder, "key", ttl)
	var waiters []<-chan answer
	for range 200 {
		waiters = append(waiters, ask(t.Context(), f.Locker, "key", lock.Options{TTL: ttl, Wait: wait, MaxQueue: 200}))
	}
	for _, w := range waiters {
		a := await(t, w, patience, "the end of the wait")
		requireDenied(t, a.lease, a.err, lock.ErrBusy)
		require.GreaterOrEqual(t, a.took, wait*9/10, "gave up early")
		require.LessOrEqual(t, a.took, wait+margin, "gave up late")
	}
	requireAlive(t, lease, 0)
	release(t, lease)
	requireSoonFree(t, f)
}

func orderOfArrival(t *testing.T, f Fixture) {
	const n = 50
	lease := hold(t, f.Locker, "key", longTTL)
	served := make(chan int, n)
	for i := range n {
		go func() {
			lease, err := f.Locker.Acquire(t.Context(), "key", lock.Options{TTL: longTTL, Wait: patience, MaxQueue: 2 * n})
			if err != nil {
				served <- -1
				return
			}
			served <- i
			_ = lease.Release(t.Context())
		}()
		awaitQueued(t, f.Locker, "key", i+1)
	}
	release(t, lease)
	for want := range n {
		require.Equal(t, want, await(t, served, patience, "a waiter's turn"), "served out of turn")
	}
	release(t, hold(t, f.Locker, "key", longTTL))
}

func queueFull(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", longTTL)
	const n = lock.DefaultMaxQueue
	var waiters [n]<-chan answer
	for i := range waiters {
		waiters[i] = enqueue(t.Context(), t, f.Locker, "key", i+1)
		for _, o := range []lock.Options{
			{Wait: patience, MaxQueue: i + 1},
			{Wait: patience, MaxQueue: (i + 2) / 2},
		} {
			a := await(t, ask(t.Context(), f.Locker, "key", o), margin, "the answer of a full queue")
			requireDenied(t, a.lease, a.err, lock.ErrQueueFull)
			requireAhead(t, a.err, i+2)
		}
		// A greater MaxQueue admits the call, and so does the default until the queue is full.
		roomy := lock.Options{Wait: time.Millisecond, MaxQueue: i + 2}
		if i+1 < n {
			roomy.MaxQueue = 0
		}
		got, err := f.Locker.Acquire(t.Context(), "key", roomy)
		requireDenied(t, got, err, lock.ErrBusy)
	}
	a := await(t, ask(t.Context(), f.Locker, "key", lock.Options{Wait: patience}), margin, "the answer of a queue that is full by default")
	requireDenied(t, a.lease, a.err, lock.ErrQueueFull)

	for _, w := range waiters {
		release(t, lease)
		lease = awaitLease(t, w, patience, "the turn of a waiter")
	}
	release(t, lease)
	requireFree(t, f.Locker, "key")
}

var errGone = errors.New("locktest: the client has gone")

func doneContext(t *testing.T, f Fixture) {
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(errGone)
	all := []lock.Options{
		{TTL: longTTL},
		{TTL: longTTL, Wait: patience},
		{TTL: longTTL, Wait: patience, MaxQueue: 1},
	}
	ask := func(o lock.Options) {
		t.Helper()
		a := await(t, ask(ctx, f.Locker, "key", o), margin, "the answer to a done context")
		requireDenied(t, a.lease, a.err, errGone)
	}
	for _, o := range all {
		ask(o)
		requireFree(t, f.Locker, "key")
	}
	lease := hold(t, f.Locker, "key", longTTL)
	for _, o := range all {
		ask(o)
	}
	waiter := enqueue(t.Context(), t, f.Locker, "key", 1)
	for _, o := range all {
		ask(o)
	}
	release(t, lease)
	release(t, awaitLease(t, waiter, patience, "the waiter's turn"))
	requireFree(t, f.Locker, "key")
}

func cancelWaiting(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", longTTL)
	ctx, cancel := context.WithCancelCause(t.Context())
	leaver := enqueue(ctx, t, f.Locker, "key", 1)
	stayer := enqueue(t.Context(), t, f.Locker, "key", 2)
	cancel(errGone)
	a := await(t, leaver, margin, "the end of a cancelled wait")
	requireDenied(t, a.lease, a.err, errGone)
	requireQueued(t, f.Locker, "key", 1) // The cancelled caller has left the queue.
	release(t, lease)
	release(t, awaitLease(t, stayer, patience, "the turn of the waiter behind"))
	requireFree(t, f.Locker, "key")
}

func cancelWaitingPeer(t *testing.T, f Fixture) {
	for round := range 6 {
		lease := hold(t, f.Peer, "key", longTTL)
		ctx, cancel := context.WithCancelCause(t.Context())
		contexts := []context.Context{ctx, t.Context()}
		waiters := make([]<-chan answer, 2)
		for i := range waiters {
			// Alternate between cancelling the first and the second local caller, because the
			// backend may have an entry only for the first.
			who := (i + round) % 2
			waiters[who] = ask(contexts[who], f.Locker, "key", lock.Options{TTL: longTTL, Wait: patience})
			spin(2 * time.Millisecond)
		}
		cancel(errGone)
		a := await(t, waiters[0], margin, "the end of a cancelled wait")
		requireDenied(t, a.lease, a.err, errGone)
		release(t, lease)
		release(t, awaitLease(t, waiters[1], patience, "the turn of the waiter that stays"))
		requireFree(t, f.Peer, "key")
	}
}

func deadlineWaiting(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", longTTL)
	const limit = 50 * time.Millisecond
	for _, want := range []error{context.DeadlineExceeded, errGone} {
		ctx, cancel := context.WithTimeoutCause(t.Context(), limit, want)
		a := await(t, ask(ctx, f.Locker, "key", lock.Options{TTL: longTTL, Wait: patience}), limit+margin, "the end of a wait by deadline")
		requireDenied(t, a.lease, a.err, want)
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
		o := lock.Options{TTL: longTTL, Wait: patience}
		if round%2 == 1 {
			o.Work = fmt.Sprint("of round ", round)
		}
		answers := ask(ctx, f.Locker, "key", o)
		spin(rand.N(usual + 1))
		cancel(errGone)
		a := await(t, answers, patience, "the answer")
		if a.err == nil {
			release(t, a.lease)
		} else {
			requireDenied(t, a.lease, a.err, errGone)
		}
		requireSoonFree(t, f)
	}
}

func cancelWhenGranted(t *testing.T, f Fixture) {
	delay := time.Microsecond // converges on the duration of a hand-off
	for range 200 {
		lease := hold(t, f.Locker, "key", longTTL)
		ctx, cancel := context.WithCancelCause(t.Context())
		leaver := enqueue(ctx, t, f.Locker, "key", 1)
		stayer := enqueue(t.Context(), t, f.Locker, "key", 2)
		released := make(chan error, 1)
		go func() { released <- lease.Release(t.Context()) }()
		spin(delay/2 + rand.N(delay+1))
		cancel(errGone)
		require.NoError(t, <-released)
		a := await(t, leaver, patience, "the answer to a cancelled waiter")
		if a.err == nil {
			release(t, a.lease)
			delay -= delay / 8
		} else {
			requireDenied(t, a.lease, a.err, errGone)
			delay += delay/8 + time.Microsecond
		}
		release(t, awaitLease(t, stayer, patience, "the turn of the waiter behind"))
	}
	requireFree(t, f.Locker, "key")
}

func cancelWhenReleasedPeer(t *testing.T, f Fixture) {
	for range 40 {
		lease := hold(t, f.Peer, "key", longTTL)
		ctx, cancel := context.WithCancelCause(t.Context())
		leaver := ask(ctx, f.Locker, "key", lock.Options{TTL: longTTL, Wait: patience})
		released := make(chan error, 1)
		go func() { released <- lease.Release(t.Context()) }()
		spin(rand.N(2 * time.Millisecond))
		cancel(errGone)
		require.NoError(t, <-released)
		a := await(t, leaver, patience, "the answer to a cancelled waiter")
		if a.err == nil {
			release(t, a.lease)
		} else {
			requireDenied(t, a.lease, a.err, errGone)
		}
		requireSoonFree(t, f)
	}
}

// cancelledTryHarmsNone checks that a cancelled call does not fail the calls that share its
// round trip.
func cancelledTryHarmsNone(t *testing.T, f Fixture) {
	for range 20 {
		ctx, cancel := context.WithCancelCause(t.Context())
		var leavers, stayers []<-chan answer
		for range 10 {
			leavers = append(leavers, ask(ctx, f.Locker, "key", lock.Options{TTL: longTTL}))
			stayers = append(stayers, ask(t.Context(), f.Locker, "key", lock.Options{TTL: longTTL}))
		}
		cancel(errGone)
		var leases []lock.Lease
		for i, c := range append(leavers, stayers...) {
			a := await(t, c, patience, "the answer to a try")
			switch {
			case a.err == nil:
				leases = append(leases, a.lease)
			case i < len(leavers) && errors.Is(a.err, errGone):
			default:
				requireDenied(t, a.lease, a.err, lock.ErrBusy)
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
		require.NoError(t, err, "a call that has given up has left the key held")
		release(t, lease)
	}
}

// spin waits for d, which can be as short as a microsecond. It sleeps if d is
// long, because a spinning goroutine delays the network I/O of the whole process.
func spin(d time.Duration) {
	if d >= time.Millisecond {
		time.Sleep(d)
		return
	}
	for start := time.Now(); time.Since(start) < d; {
		runtime.Gosched()
	}
}
