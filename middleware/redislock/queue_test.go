package redislock_test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// The waiter sends no command between the release and its grant.
func TestReleaseGrantsTheLockToAWaiterInAnotherProcess(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	a, b := open(t, server.Client()), open(t, server.Client())
	lease := acquire(t, a, "key", lock.Options{TTL: longTTL})
	pending := enqueue(t.Context(), t, server, b, 0, lock.Options{TTL: longTTL})

	monitor := server.Monitor(t)
	release(t, lease)
	next := requireGranted(t, pending, soon)
	require.Greater(t, next.Fence(), lease.Fence())
	release(t, next)

	calls := monitor.Stop()
	require.Len(t, calls.TopLevel().Named("eval", "evalsha"), 2, "two releases")
	require.Len(t, calls.InScripts().Named("publish"), 1)
	require.Empty(t, server.Keys("*:queue"))
	require.Empty(t, server.Keys("*:entries"))
}

func TestWaitersAreServedInArrivalOrderAcrossProcesses(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	var lockers []*redislock.Locker
	for range 3 {
		lockers = append(lockers, open(t, server.Client(), redislock.WithHandoff(1)))
	}
	first := acquire(t, lockers[0], "key", lock.Options{TTL: longTTL})

	n := testkit.Size(50, 300)
	var mu sync.Mutex
	var served []int
	var all sync.WaitGroup

	// Redis computes an arrival time from the age that a command reports, so the
	// order is only defined for arrivals further apart than a command's latency.
	const apart = time.Minute
	start := time.Now().Add(-time.Duration(n) * apart)
	callers := map[*redislock.Locker]int{lockers[0]: 1}

	for i := range n {
		l := lockers[(i*i+i/7)%len(lockers)]
		since := start.Add(time.Duration(i) * apart)
		all.Go(func() {
			lease, err := l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL, Wait: time.Minute, MaxQueue: n, Since: since})
			if !assert.NoError(t, err) {
				return
			}
			mu.Lock()
			served = append(served, i)
			mu.Unlock()
			assert.NoError(t, lease.Release(t.Context()))
		})

		if callers[l]++; callers[l] == 1 {
			awaitQueue(t, server, len(callers)-1)
		}
		awaitAhead(t, l, callers[l])
	}

	release(t, first)
	all.Wait()
	for i := range served {
		require.Equal(t, i, served[i], "%v", served)
	}
	require.Len(t, served, n)
}

// A non-waiting call neither overtakes the waiters of other processes nor joins their queue.
func TestTryNeitherOvertakesNorQueues(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	a, b, c := open(t, server.Client()), open(t, server.Client()), open(t, server.Client())
	lease := acquire(t, a, "key", lock.Options{TTL: longTTL})

	for range repeats(20) {
		pending := enqueue(t.Context(), t, server, b, 0, lock.Options{TTL: longTTL})
		_, err := c.Acquire(t.Context(), "key", lock.Options{TTL: longTTL})
		require.ErrorIs(t, err, lock.ErrBusy)
		require.Equal(t, 1, waiting(t, server))

		// Delete the lock directly. The next try finds it free, but must not overtake the
		// waiter.
		require.NoError(t, server.Client().Del(t.Context(), lockKey("key")).Err())
		_, err = c.Acquire(t.Context(), "key", lock.Options{TTL: longTTL})
		require.ErrorIs(t, err, lock.ErrBusy)

		next := requireGranted(t, pending, soon)
		_ = lease.Release(t.Context())
		require.NoError(t, context.Cause(next.Context()))
		lease = next
		a, b = b, a
	}
	release(t, lease)
}

// Redis counts the waiters of all processes against the caller's MaxQueue. A full queue
// does not reject a waiter that is already in it.
func TestMaxQueueAppliesAcrossProcesses(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		o := lock.Options{TTL: time.Second, Wait: time.Minute, MaxQueue: 3}
		lease := acquire(t, f.open(), "key", o)
		var waiters []<-chan grant
		for range 3 {
			waiters = append(waiters, startWaiter(t.Context(), f.open(), o))
		}

		start := time.Now()
		_, err := f.open().Acquire(t.Context(), "key", o)
		require.Equal(t, &lock.BusyError{Err: lock.ErrQueueFull, Ahead: 4}, err)
		assertElapsed(t, 0, start)
		require.Len(t, f.queue(), 3)

		time.Sleep(o.TTL) // the waiters repeat their acquires, and must not get ErrQueueFull
		for _, pending := range waiters {
			release(t, lease)
			lease = requireGrantedNow(t, pending)
		}
	})
}

func TestSlowRepeatedAcquireKeepsTheQueuePosition(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		acquire(t, f.peer(), "key", lock.Options{TTL: longTTL})
		startWaiter(t.Context(), f.open(), lock.Options{TTL: time.Second})
		before := f.queue()
		require.Len(t, before, 1)
		f.delay(100 * time.Millisecond)
		f.awaitScript()
		require.Equal(t, before, f.queue())
	})
}

// Up to maxHolders local callers share one grant from Redis. The release of the last one gets
// the next grant for the next local waiter.
func TestLocalHandoffsNeedNoCommands(t *testing.T) {
	for maxHolders, want := range map[int][]int{1: {1, 1, 1, 1, 1, 1, 1, 1}, 5: {1, 5, 2}} {
		runInBubble(t, fmt.Sprint(maxHolders), func(t *testing.T, f *fake) {
			l := f.open(redislock.WithHandoff(maxHolders))
			lease := acquire(t, l, "key", lock.Options{TTL: longTTL})
			var waiters []<-chan grant
			for range 7 {
				waiters = append(waiters, startWaiter(t.Context(), l, lock.Options{}))
			}
			time.Sleep(25 * time.Millisecond) // the first lease is held too long for a local hand-off
			f.takeCalls()

			holders := []int{1} // for each grant; the holders of one grant have consecutive fences
			for _, pending := range waiters {
				release(t, lease)
				next := requireGrantedNow(t, pending)
				require.Greater(t, next.Fence(), lease.Fence())
				if next.Fence() > lease.Fence()+1 {
					holders = append(holders, 0)
				}
				holders[len(holders)-1]++
				lease = next
			}
			release(t, lease)
			require.Equal(t, want, holders)

			calls := f.takeCalls()
			require.Len(t, calls.Named("eval", "evalsha"), len(holders), "one command per grant")
			require.Empty(t, calls.Named("publish", "subscribe"))
			require.False(t, f.locked("key"))
		})
	}
}

// A local hand-off sends no command, so the next holder gets only the rest of the TTL.
func TestLocalHandoffDoesNotExtendTheLease(t *testing.T) {
	onEachTopology(t, func(t *testing.T, q fakes) {
		l, o := q.open(), lock.Options{TTL: time.Second}
		first := acquire(t, l, "key", o)
		pending := startWaiter(t.Context(), l, o)
		time.Sleep(20 * time.Millisecond)
		release(t, first)
		next := requireGrantedNow(t, pending)
		require.Equal(t, first.Fence()+1, next.Fence(), "the hand-off must be local")
		requireEndsBeforeItsLock(t, next, o.TTL, q...)
	})
}

// The waiter needs a new grant, because the lock in Redis has the holder's TTL.
func TestNoLocalHandoffToAWaiterWithAnotherTTL(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		lease := acquire(t, l, "key", lock.Options{TTL: longTTL})
		pending := startWaiter(t.Context(), l, lock.Options{TTL: 2 * longTTL})
		release(t, lease)
		requireGrantedNow(t, pending)
		require.WithinDuration(t, time.Now().Add(2*longTTL), f.expiry("key"), time.Millisecond)
	})
}

// An interrupt applies to the current holder, and not to a later holder of the same token.
func TestInterruptDoesNotAffectTheNextLocalHolder(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		o := lock.Options{TTL: time.Second}
		l, peer := f.open(), f.peer()
		interrupt := func() {
			found, err := peer.Interrupt(t.Context(), "key")
			require.NoError(t, err)
			require.True(t, found)
		}

		lease := acquire(t, l, "key", o)
		pending := startWaiter(t.Context(), l, o)

		interrupt()
		release(t, lease)
		next := requireGrantedNow(t, pending)
		require.Equal(t, lease.Fence()+1, next.Fence(), "the hand-off must be local")
		requireAlive(t, next, o.TTL)

		interrupt()
		require.ErrorIs(t, awaitEnd(t, next), lock.ErrInterrupted)
	})
}

// Local hand-offs can move a waiter back from its arrival order only by a bounded number
// of positions.
func TestLocalHandoffsDoNotStarveOtherProcesses(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		const maxHolders, processes, callers = 4, 3, 120
		locks := make([]*redislock.Locker, processes)
		for i := range locks {
			locks[i] = f.open(redislock.WithHandoff(maxHolders))
		}
		first := acquire(t, locks[0], "key", lock.Options{TTL: longTTL})

		var held sync.Mutex
		var served []int // arrival index of each holder
		handoffs, newest := 0, first.Fence()
		var all sync.WaitGroup

		for i := range callers {
			l := locks[(i*i+i/7)%processes]
			all.Go(func() {
				lease, err := l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL, Wait: time.Minute, MaxQueue: callers})
				if !assert.NoError(t, err) || !assert.True(t, held.TryLock(), "the key has two holders") {
					return
				}
				served = append(served, i)
				if lease.Fence() == newest+1 {
					handoffs++
				}
				newest = lease.Fence()
				time.Sleep(time.Millisecond)
				held.Unlock()
				assert.NoError(t, lease.Release(t.Context()))
			})
			time.Sleep(5 * time.Millisecond)
		}

		release(t, first)
		all.Wait()
		require.Len(t, served, callers)
		for position, i := range served {
			require.LessOrEqual(t, position, i+(maxHolders+1)*processes, "%v", served)
		}
		require.Greater(t, handoffs, callers/2)
	})
}
