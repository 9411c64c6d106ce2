package locktest

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A Fixture connects the suite to one implementation. Only Locker is required.
type Fixture struct {
	// Locker is the implementation under test.
	Locker lock.Locker

	// Peer is a second Locker on the same backend, which represents another process. Leave it
	// nil if processes do not share locks.
	Peer lock.Locker

	// LocalWork declares that the Locker compares Options.Work only within one process, for
	// example because no single server has the whole queue. A caller of Peer with the same Work
	// then waits like any other caller. Options.Interrupt must still reach other processes.
	LocalWork bool

	// Lose deletes the key's lock in the backend without notifying the holder, as a failover or
	// an expiry does. Later fences must still be greater than earlier ones. Leave Lose nil if
	// leases cannot be lost.
	Lose func(key string)

	// Break makes the backend unreachable for Locker, and optionally for Peer, until Heal is
	// called. A Break that silently drops traffic finds more bugs than one that refuses
	// connections. Heal must be safe to call repeatedly. Leave both nil if there is no backend.
	Break, Heal func()

	// MinTTL is the shortest TTL that the Locker offers, if it extends or replaces
	// Options.TTL. Cases that wait for a renewal or an expiry take longer
	// accordingly. It should not exceed three seconds.
	MinTTL time.Duration
}

// Run runs each applicable case as a subtest, and calls open for a new Fixture each time. It
// first calls open with t itself, to select the cases. open must use t.Cleanup to close what it
// creates.
func Run(t *testing.T, open func(t *testing.T) Fixture) {
	has := open(t)
	switch {
	case has.Locker == nil:
		t.Fatal("locktest: the Fixture has no Locker")
	case (has.Break == nil) != (has.Heal == nil):
		t.Fatal("locktest: Break and Heal of a Fixture belong together")
	}
	for _, c := range cases {
		if c.applies == nil || c.applies(has) {
			t.Run(c.name, func(t *testing.T) { c.run(t, open(t)) })
		}
	}
}

// lockers returns Locker, and Peer if there is one.
func (f Fixture) lockers() []lock.Locker {
	if f.Peer == nil {
		return []lock.Locker{f.Locker}
	}
	return []lock.Locker{f.Locker, f.Peer}
}

// shortTTL returns the effective TTL of a lease that asks for the constant shortTTL.
func (f Fixture) shortTTL() time.Duration { return max(shortTTL, f.MinTTL) }

type obligation struct {
	name    string
	applies func(Fixture) bool // nil if the case applies to every Locker
	run     func(*testing.T, Fixture)
}

func hasPeer(f Fixture) bool       { return f.Peer != nil }
func hasSharedWork(f Fixture) bool { return hasPeer(f) && !f.LocalWork }
func canLose(f Fixture) bool       { return f.Lose != nil }
func canBeStolen(f Fixture) bool   { return f.Lose != nil && f.Peer != nil }
func canBreak(f Fixture) bool      { return f.Break != nil }
func canBreakPeer(f Fixture) bool  { return canBreak(f) && hasPeer(f) }

var cases = []obligation{
	{"holders of a key never overlap", nil, neverOverlap},
	{"holders in two processes never overlap", hasPeer, neverOverlapPeer},
	{"different keys do not wait for each other", nil, keysAreIndependent},
	{"a lease outlives its TTL", nil, outlivesTTL},
	{"a lease outlives its TTL for another process", hasPeer, outlivesTTLPeer},
	{"thousands of keys", nil, thousandsOfKeys},
	{"any bytes are a key of their own", nil, anyBytes},
	{"an empty key is refused", nil, emptyKey},
	{"bad options are refused", nil, badOptions},

	{"a try is answered at once", nil, tryIsAnswered},
	{"a try is answered at once by another process", hasPeer, tryIsAnsweredPeer},
	{"of many tries at once one wins", nil, oneTryWins},
	{"of many tries in two processes at once one wins", hasPeer, oneTryWinsPeer},
	{"a try neither queues nor overtakes", nil, tryNeitherQueuesNorOvertakes},
	{"a wait ends in time", nil, waitEnds},
	{"a wait for another process ends in time", hasPeer, waitEndsPeer},
	{"a wait may be longer than the TTL", nil, waitOutlastsTTL},
	{"a wait for another process may be longer than the TTL", hasPeer, waitOutlastsTTLPeer},
	{"waiters are served in order of arrival", nil, orderOfArrival},
	{"a full queue is told at once", nil, queueFull},

	{"a done context is not busy", nil, doneContext},
	{"a waiter that is cancelled leaves at once", nil, cancelWaiting},
	{"a waiter for another process that is cancelled leaves at once", hasPeer, cancelWaitingPeer},
	{"a deadline ends the wait", nil, deadlineWaiting},
	{"a cancel at any moment leaves nothing held", nil, cancelAnyMoment},
	{"a cancel as the turn comes loses no turn", nil, cancelWhenGranted},
	{"a cancel as another process releases loses no turn", hasPeer, cancelWhenReleasedPeer},
	{"a try that is cancelled harms no other", nil, cancelledTryHarmsNone},

	{"the lease is found in its context", nil, leaseInContext},
	{"the context is a child", nil, contextIsChild},
	{"the end of the parent passes through", nil, parentEnds},
	{"release ends the context and frees the key", nil, releaseFrees},
	{"release twice is release once", nil, releaseTwice},
	{"release by many is release once", nil, releaseConcurrently},
	{"release with a done context", nil, releaseDoneContext},
	{"fences rise", nil, fencesRise},
	{"fences rise across processes", hasPeer, fencesRisePeer},
	{"fences rise across loss", canLose, fencesRiseAfterLoss},
	{"nothing is left running", nil, nothingLeftRunning},

	{"a lost lease ends its context", canLose, lossEndsContext},
	{"a lost lease is free for the next", canLose, lossFreesKey},
	{"release tells that the lease ran out", canLose, releaseTellsExpired},
	{"release tells that the lease was stolen", canBeStolen, releaseTellsStolen},
	{"a stolen lease ends its context", canBeStolen, stolenEndsContext},

	{"an interrupt ends the context and nothing else", nil, interruptHolder},
	{"an interrupt reaches another process", hasPeer, interruptPeer},
	{"an interrupt of a free key does nothing", nil, interruptFree},
	{"an interrupt spares those who wait", nil, interruptSparesWaiters},
	{"an interrupt by another process spares the next holder", hasPeer, interruptSparesNext},

	{"a wait that interrupts ends the holder and not its lease", nil, pressHolder},
	{"a wait that interrupts reaches another process", hasPeer, pressPeer},
	{"a wait that interrupts ends the next holder as well", nil, pressNext},
	{"a wait that interrupts ends the next holder in another process as well", hasPeer, pressNextPeer},
	{"a wait that interrupts spares its own lease and those behind", nil, pressEnds},
	{"a wait that interrupts spares whoever does the same", nil, sameIsSpared},
	{"a wait that interrupts spares whoever does the same in another process", hasSharedWork, sameIsSparedPeer},
	{"a wait that interrupted and is given up spares the next holder", nil, pressGivenUp},
	{"a wait that interrupted and is given up spares the next holder in another process", hasPeer, pressGivenUpPeer},
	{"a try interrupts nobody", nil, tryInterruptsNobody},

	{"who holds the key for the same work is told of", nil, workHeld},
	{"who holds the key for the same work in another process is told of", hasSharedWork, workHeldPeer},
	{"who waits for the same work is told of", nil, workWaits},
	{"who waits for the same work in another process is told of", hasSharedWork, workWaitsPeer},
	{"of many for the same work one gets the key", nil, workOnce},
	{"of many for the same work in two processes one gets the key", hasSharedWork, workOncePeer},
	{"who has other work or none is not told of", nil, workDiffers},
	{"a run that is excepted is waited for", nil, workExcepted},
	{"a run that is excepted is waited for in another process", hasSharedWork, workExceptedPeer},
	{"work that is over is not told of", nil, workEnds},
	{"work that is over is not told of in another process", hasPeer, workEndsPeer},

	{"a backend that is away is not busy", canBreak, awayIsUnavailable},
	{"a backend that is away does not hold up a cancelled caller", canBreak, awayWhileCancelled},
	{"a backend that goes away ends the wait", canBreakPeer, goesAwayWhileWaiting},
	{"a backend that is away ends the lease", canBreak, awayEndsLease},
	{"a release while the backend is away is made up for", canBreak, releaseWhileAway},
}

const (
	shortTTL = 500 * time.Millisecond // long enough for a timely renewal on a busy machine
	longTTL  = 30 * time.Second       // longer than any case, so that an expiry cannot hide a leaked lock
	margin   = time.Second            // the tolerance of a time limit
	patience = 10 * time.Second       // the wait for an event that must happen
)

// hold acquires a key that is free or will soon be free.
func hold(t *testing.T, l lock.Locker, key string, ttl time.Duration) lock.Lease {
	t.Helper()
	lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: ttl, Wait: patience})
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
	require.Nil(t, lease, "a lease was given out")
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
	busy, ok := base.As[*lock.BusyError](err)
	require.Equal(t, errors.Is(err, lock.ErrBusy) || errors.Is(err, lock.ErrQueueFull), ok, "ErrBusy and ErrQueueFull come as *lock.BusyError, nothing else does")
	if ok {
		require.GreaterOrEqual(t, busy.Ahead, 1)
	}
}

// An answer is the result of a background Acquire.
type answer struct {
	lease lock.Lease
	err   error
	took  time.Duration
}

// ask starts an Acquire in the background.
func ask(ctx context.Context, l lock.Locker, key string, o lock.Options) <-chan answer {
	answers := make(chan answer, 1)
	go func() {
		start := time.Now()
		lease, err := l.Acquire(ctx, key, o)
		answers <- answer{lease, err, time.Since(start)}
	}()
	return answers
}

// enqueue starts an Acquire, and returns when that call is the n-th waiting caller.
func enqueue(ctx context.Context, t *testing.T, l lock.Locker, key string, n int) <-chan answer {
	t.Helper()
	// The first waiter must outlast the set-up of a long queue on a busy machine.
	answers := ask(ctx, l, key, lock.Options{TTL: longTTL, Wait: 10 * patience, MaxQueue: 1 << 20})
	awaitQueued(t, l, key, n)
	return answers
}

// awaitQueued waits until n callers of l are waiting for key, which a lease of l must hold.
// While fewer are waiting, its probe briefly joins the queue.
func awaitQueued(t *testing.T, l lock.Locker, key string, n int) {
	t.Helper()
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); {
		lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: longTTL, Wait: time.Millisecond, MaxQueue: n})
		if errors.Is(err, lock.ErrQueueFull) {
			return
		}
		requireDenied(t, lease, err, lock.ErrBusy)
	}
	require.Fail(t, "waiters do not count", "%d wait, yet MaxQueue %d is never reached", n, n)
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

// await receives a value from c, or fails the test after limit.
func await[T any](t *testing.T, c <-chan T, limit time.Duration, what string) (v T) {
	t.Helper()
	select {
	case v = <-c:
	case <-time.After(limit):
		require.Fail(t, "not in time", "%s: not within %v", what, limit)
	}
	return v
}

// awaitLease returns the lease of a background Acquire that must succeed within limit.
func awaitLease(t *testing.T, c <-chan answer, limit time.Duration, what string) lock.Lease {
	t.Helper()
	a := await(t, c, limit, what)
	require.NoError(t, a.err)
	return a.lease
}

// requireEnds waits until the lease's context has ended with want.
func requireEnds(t *testing.T, lease lock.Lease, want error, limit time.Duration) {
	t.Helper()
	await(t, lease.Context().Done(), limit, "the end of the lease's context")
	require.ErrorIs(t, context.Cause(lease.Context()), want)
}

// requireAlive checks that the lease's context does not end for d.
func requireAlive(t *testing.T, lease lock.Lease, d time.Duration) {
	t.Helper()
	base.Sleep(lease.Context(), d)
	require.NoError(t, context.Cause(lease.Context()), "the lease's context ended")
}
