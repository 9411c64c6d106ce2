package locktest

import (
	"testing"
)

type testCase struct {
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

var cases = []testCase{
	{"holders of a key never overlap", nil, neverOverlap},
	{"holders in two processes never overlap", hasPeer, neverOverlapPeer},
	{"different keys do not wait for each other", nil, keysAreIndependent},
	{"a lease is renewed beyond its TTL", nil, outlivesTTL},
	{"a renewed lease excludes another process", hasPeer, outlivesTTLPeer},
	{"thousands of keys can be held concurrently", nil, thousandsOfKeys},
	{"keys that differ in any byte are separate locks", nil, anyBytes},
	{"an empty key is rejected", nil, emptyKey},
	{"invalid options are rejected", nil, badOptions},

	{"a call without Wait returns immediately", nil, tryReturns},
	{"a call without Wait returns immediately if another process holds the key", hasPeer, tryReturnsPeer},
	{"one of many concurrent calls without Wait succeeds", nil, oneTryWins},
	{"one of many concurrent calls without Wait in two processes succeeds", hasPeer, oneTryWinsPeer},
	{"a call without Wait neither queues nor overtakes", nil, tryNeitherQueuesNorOvertakes},
	{"a wait ends after Wait", nil, waitEnds},
	{"a wait for another process ends after Wait", hasPeer, waitEndsPeer},
	{"a wait can be longer than the TTL", nil, waitOutlastsTTL},
	{"a wait for another process can be longer than the TTL", hasPeer, waitOutlastsTTLPeer},
	{"waiters get the key in order of arrival", nil, orderOfArrival},
	{"a full queue returns ErrQueueFull immediately", nil, queueFull},

	{"a cancelled context returns its cause", nil, doneContext},
	{"a cancelled waiter leaves the queue immediately", nil, cancelWaiting},
	{"a cancelled waiter for another process returns immediately", hasPeer, cancelWaitingPeer},
	{"a deadline ends the wait", nil, deadlineWaiting},
	{"a cancelled call never leaves the key held", nil, cancelAnyMoment},
	{"a cancellation during a hand-off does not block the next waiter", nil, cancelWhenGranted},
	{"a cancellation during a release by another process leaves the key free", hasPeer, cancelWhenReleasedPeer},
	{"a cancelled call does not fail concurrent calls", nil, cancelAffectsOnlyItsCall},

	{"the context of a lease contains the lease", nil, leaseInContext},
	{"the context of a lease has the values and deadline of its parent", nil, contextIsChild},
	{"cancelling the parent cancels the context and keeps the key", nil, parentEnds},
	{"Release cancels the context and frees the key", nil, releaseFrees},
	{"a second Release has no effect", nil, releaseTwice},
	{"concurrent calls of Release free the key once", nil, releaseConcurrently},
	{"Release works with a cancelled context", nil, releaseDoneContext},
	{"fences increase", nil, fencesIncrease},
	{"fences increase across processes", hasPeer, fencesIncreasePeer},
	{"fences increase after a lost lease", canLose, fencesIncreaseAfterLoss},
	{"no goroutine leaks", nil, noGoroutineLeaks},

	{"the context of a lost lease is cancelled", canLose, lossEndsContext},
	{"the key of a lost lease is free before Release", canLose, lossFreesKey},
	{"Release returns ErrExpired for an expired lease", canLose, releaseReturnsExpired},
	{"Release returns ErrStolen if the key has another holder", canBeStolen, releaseReturnsStolen},
	{"the context of a stolen lease is cancelled", canBeStolen, stolenEndsContext},

	{"Interrupt cancels the context and keeps the key", nil, interruptHolder},
	{"Interrupt reaches another process", hasPeer, interruptPeer},
	{"Interrupt of a free key does nothing", nil, interruptFree},
	{"Interrupt does not affect waiters", nil, interruptSparesWaiters},
	{"Interrupt from another process does not affect the next holder", hasPeer, interruptSparesNext},

	{"an interrupting call cancels the holder and waits for its Release", nil, acquireInterrupts},
	{"an interrupting call reaches another process", hasPeer, acquireInterruptsPeer},
	{"an interrupting call also cancels the next holder", nil, acquireInterruptsNext},
	{"an interrupting call also cancels the next holder in another process", hasPeer, acquireInterruptsNextPeer},
	{"an interrupting call does not cancel its own lease or later ones", nil, interruptEndsAtGrant},
	{"an interrupting call does not cancel equal Work", nil, equalWorkNotInterrupted},
	{"an interrupting call does not cancel equal Work in another process", hasSharedWork, equalWorkNotInterruptedPeer},
	{"an abandoned interrupting call does not cancel the next holder", nil, abandonedInterrupt},
	{"an abandoned interrupting call does not cancel the next holder in another process", hasPeer, abandonedInterruptPeer},
	{"a call without Wait does not interrupt", nil, tryDoesNotInterrupt},

	{"a holder with equal Work causes a SameError", nil, workHeld},
	{"a holder with equal Work in another process causes a SameError", hasSharedWork, workHeldPeer},
	{"a waiter with equal Work causes a SameError", nil, workWaits},
	{"a waiter with equal Work in another process causes a SameError", hasSharedWork, workWaitsPeer},
	{"one of many calls with equal Work gets the key", nil, workOnce},
	{"one of many calls with equal Work in two processes gets the key", hasSharedWork, workOncePeer},
	{"different or empty Work causes no SameError", nil, workDiffers},
	{"a call waits behind a run in Except", nil, workExcepted},
	{"a call waits behind a run in Except in another process", hasSharedWork, workExceptedPeer},
	{"finished Work causes no SameError", nil, workEnds},
	{"finished Work in another process causes no SameError", hasPeer, workEndsPeer},

	{"an outage returns ErrUnavailable", canBreak, outageIsUnavailable},
	{"an outage does not block a cancelled call", canBreak, cancelDuringOutage},
	{"an outage ends all waits", canBreakPeer, outageEndsWaits},
	{"an outage ends the lease after its TTL", canBreak, outageEndsLease},
	{"a failed Release is repeated after the outage", canBreak, releaseDuringOutage},
}
