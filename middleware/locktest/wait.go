package locktest

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
)

func tryReturns(t *testing.T, f Fixture) { try(t, f.Locker, f.Locker) }

func tryReturnsPeer(t *testing.T, f Fixture) { try(t, f.Peer, f.Locker) }

func try(t *testing.T, holder, other lock.Locker) {
	lease := hold(t, holder, "key", longTTL)
	res := await(t, acquireAsync(t.Context(), other, "key", lock.Options{TTL: longTTL}), margin, "the result of a call without Wait")
	requireDenied(t, res.lease, res.err, lock.ErrBusy)
	requireAlive(t, lease, 0)
	release(t, lease)
	requireFree(t, other, "key")
}

func oneTryWins(t *testing.T, f Fixture) { tries(t, f.Locker) }

func oneTryWinsPeer(t *testing.T, f Fixture) { tries(t, f.Locker, f.Peer) }

func tries(t *testing.T, lockers ...lock.Locker) {
	for range 10 {
		var results []<-chan result
		for i := range 50 {
			results = append(results, acquireAsync(t.Context(), lockers[i%len(lockers)], "key", lock.Options{TTL: longTTL}))
		}

		var leases []lock.Lease
		for _, c := range results {
			if res := await(t, c, margin, "the result of a call without Wait"); res.err == nil {
				leases = append(leases, res.lease)
			} else {
				requireDenied(t, res.lease, res.err, lock.ErrBusy)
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
		lease = awaitLease(t, waiter, eventTimeout, "the waiter's lease")
	}
	release(t, lease)
	requireFree(t, f.Locker, "key")
}

// requireAhead checks BusyError.Ahead, which is exact if the holder is in the same process.
func requireAhead(t *testing.T, err error, want int) {
	t.Helper()
	busy, ok := errors.AsType[*lock.BusyError](err)
	require.True(t, ok)
	require.Equal(t, want, busy.Ahead, "Ahead must count the holder and the earlier waiters")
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
	var waiters []<-chan result
	for range 200 {
		waiters = append(waiters, acquireAsync(t.Context(), f.Locker, "key", lock.Options{TTL: ttl, Wait: wait, MaxQueue: 200}))
	}

	for _, w := range waiters {
		res := await(t, w, eventTimeout, "the end of the wait")
		requireDenied(t, res.lease, res.err, lock.ErrBusy)
		require.GreaterOrEqual(t, res.took, wait*9/10, "the wait ended too early")
		require.LessOrEqual(t, res.took, wait+margin, "the wait ended too late")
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
			lease, err := f.Locker.Acquire(t.Context(), "key", lock.Options{TTL: longTTL, Wait: eventTimeout, MaxQueue: 2 * n})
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
		require.Equal(t, want, await(t, served, eventTimeout, "a waiter's lease"), "a waiter got the key out of order")
	}
	release(t, hold(t, f.Locker, "key", longTTL))
}

func queueFull(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", longTTL)

	const n = lock.DefaultMaxQueue
	var waiters [n]<-chan result
	for i := range waiters {
		waiters[i] = enqueue(t.Context(), t, f.Locker, "key", i+1)
		for _, o := range []lock.Options{
			{Wait: eventTimeout, MaxQueue: i + 1},
			{Wait: eventTimeout, MaxQueue: (i + 2) / 2},
		} {
			res := await(t, acquireAsync(t.Context(), f.Locker, "key", o), margin, "ErrQueueFull")
			requireDenied(t, res.lease, res.err, lock.ErrQueueFull)
			requireAhead(t, res.err, i+2)
		}

		// A greater MaxQueue admits the call, and so does the default until the queue is full.
		admitted := lock.Options{Wait: time.Millisecond, MaxQueue: i + 2}
		if i+1 < n {
			admitted.MaxQueue = 0
		}
		got, err := f.Locker.Acquire(t.Context(), "key", admitted)
		requireDenied(t, got, err, lock.ErrBusy)
	}

	res := await(t, acquireAsync(t.Context(), f.Locker, "key", lock.Options{Wait: eventTimeout}), margin, "ErrQueueFull with the default MaxQueue")
	requireDenied(t, res.lease, res.err, lock.ErrQueueFull)

	for _, w := range waiters {
		release(t, lease)
		lease = awaitLease(t, w, eventTimeout, "a waiter's lease")
	}
	release(t, lease)
	requireFree(t, f.Locker, "key")
}
