package redislock_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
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
	t.Parallel()
	server := redistest.Start(t)
	lockers := make([]*redislock.Locker, 5)
	for i := range lockers {
		lockers[i] = open(t, server.Client())
	}
	lease := acquire(t, lockers[0], "key", lock.Options{TTL: time.Second})
	var waiters []<-chan grant
	for i := range 3 {
		waiters = append(waiters, enqueue(t.Context(), t, server, lockers[1+i], i, lock.Options{TTL: time.Second, MaxQueue: 3}))
	}
	start := time.Now()
	_, err := lockers[4].Acquire(t.Context(), "key", lock.Options{Wait: time.Minute, MaxQueue: 3})
	require.ErrorIs(t, err, lock.ErrQueueFull)
	require.Less(t, time.Since(start), time.Second)
	busy, _ := base.As[*lock.BusyError](err)
	require.Equal(t, 4, busy.Ahead)
	require.EqualValues(t, 3, server.Client().ZCard(t.Context(), "reqlock:{key}:queue").Val())
	monitor := server.Monitor(t) // the waiters repeat their acquires, and must not get ErrQueueFull
	require.Eventually(t, func() bool {
		n := 0
		for _, c := range monitor.Calls().TopLevel().Named("evalsha") {
			if isAcquire(c) {
				n++
			}
		}
		return n >= 6
	}, patience, 10*time.Millisecond)
	for _, pending := range waiters {
		release(t, lease)
		lease = requireGranted(t, pending, soon)
	}
	release(t, lease)
}

func TestSlowRepeatedAcquireKeepsTheQueuePosition(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	holder, waiter := open(t, b.Client()), open(t, dial(t, b.proxy.Addr()))
	lease := acquire(t, holder, "key", lock.Options{TTL: longTTL})
	pending := enqueue(t.Context(), t, b.Server, waiter, 0, lock.Options{TTL: time.Second})
	position := func() float64 {
		queue := b.Client().ZRangeWithScores(t.Context(), "reqlock:{key}:queue", 0, -1).Val()
		require.Len(t, queue, 1)
		return queue[0].Score
	}
	before := position()
	b.proxy.Delay(50 * time.Millisecond)
	monitor := b.Monitor(t)
	require.Eventually(t, func() bool { return len(monitor.Calls().InScripts().Named("zrank")) > 0 }, patience, time.Millisecond)
	require.LessOrEqual(t, position(), before)
	b.proxy.Delay(0)
	release(t, lease)
	release(t, requireGranted(t, pending, soon))
}

// Up to maxHolders local callers share one grant from Redis. The release of the last one gets
// the next grant for the next local waiter.
func TestLocalHandoffsNeedNoCommands(t *testing.T) {
	t.Parallel()
	for _, maxHolders := range []int{1, 5} {
		t.Run(fmt.Sprint(maxHolders), func(t *testing.T) {
			server := redistest.Start(t)
			l := open(t, server.Client(), redislock.WithHandoff(maxHolders))
			lease := acquire(t, l, "key", lock.Options{TTL: longTTL})
			var waiters []<-chan grant
			for i := range 100 {
				waiters = append(waiters, enqueueLocally(t, l, i))
			}
			pause(50 * time.Millisecond) // the hand-off window of the first grant ends before its release
			monitor := server.Monitor(t)
			holders := []int{1} // for each grant; the holders of one grant have consecutive fences
			for _, pending := range waiters {
				release(t, lease)
				next := requireGranted(t, pending, soon)
				require.Greater(t, next.Fence(), lease.Fence())
				if next.Fence() > lease.Fence()+1 {
					holders = append(holders, 0)
				}
				holders[len(holders)-1]++
				lease = next
			}
			release(t, lease)
			calls := monitor.Stop()
			require.Len(t, calls.TopLevel().WithoutSetUp(), len(holders), "one command per grant")
			require.Empty(t, calls.Named("publish", "subscribe"))
			require.Equal(t, 1, holders[0], "the first lease was held too long for a local hand-off")
			require.LessOrEqual(t, slices.Max(holders), maxHolders)
			require.GreaterOrEqual(t, slices.Max(holders), min(2, maxHolders), "no local hand-off happened")
			require.Empty(t, server.Keys("*:lock"))
		})
	}
}

// The waiter needs a new grant, because the lock in Redis has the holder's TTL.
func TestNoLocalHandoffToAWaiterWithAnotherTTL(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	l := open(t, server.Client())
	lease := acquire(t, l, "key", lock.Options{TTL: longTTL})
	pending := enqueueBehind(t.Context(), t, l, lock.Options{TTL: 2 * longTTL, Wait: time.Minute})
	release(t, lease)
	next := requireGranted(t, pending, soon)
	require.Greater(t, server.Client().PTTL(t.Context(), lockKey("key")).Val(), longTTL)
	release(t, next)
}

// An interrupt applies to the current holder, and not to a later holder of the same token.
func TestInterruptDoesNotAffectTheNextLocalHolder(t *testing.T) {
	t.Parallel()
	const ttl = 600 * time.Millisecond
	server := redistest.Start(t)
	l, peer := open(t, server.Client()), open(t, server.Client())
	release(t, acquire(t, peer, "warm", lock.Options{}))
	handoffs := 0
	for range 5 {
		lease := acquire(t, l, "key", lock.Options{TTL: ttl})
		pending := enqueueBehind(t.Context(), t, l, lock.Options{TTL: ttl, Wait: time.Minute})
		found, err := peer.Interrupt(t.Context(), "key")
		require.NoError(t, err)
		require.True(t, found)
		release(t, lease)
		next := requireGranted(t, pending, soon)
		if next.Fence() == lease.Fence()+1 {
			handoffs++
		}
		requireAlive(t, next, ttl) // the lease has been renewed by now
		found, err = peer.Interrupt(t.Context(), "key")
		require.NoError(t, err)
		require.True(t, found)
		require.ErrorIs(t, awaitEnd(t, next), lock.ErrInterrupted)
		release(t, next)
	}
	require.Positive(t, handoffs)
}

// Local hand-offs can move a waiter back from its arrival order only by a bounded number
// of positions.
func TestLocalHandoffsDoNotStarveOtherProcesses(t *testing.T) {
	t.Parallel()
	const maxHolders, processes, callers = 4, 3, 120
	server := redistest.Start(t)
	locks := make([]*redislock.Locker, processes)
	for i := range locks {
		locks[i] = open(t, server.Client(), redislock.WithHandoff(maxHolders))
	}
	first := acquire(t, locks[0], "key", lock.Options{TTL: longTTL})
	var held sync.Mutex
	var served []int // arrival index of each holder
	handoffs, newest := 0, first.Fence()
	var all sync.WaitGroup
	apart := time.NewTicker(5 * time.Millisecond)
	defer apart.Stop()
	for i := range callers {
		l := locks[(i*i+i/7)%processes]
		<-apart.C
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
			pause(time.Millisecond)
			held.Unlock()
			assert.NoError(t, lease.Release(t.Context()))
		})
	}
	<-apart.C
	release(t, first)
	all.Wait()
	require.Len(t, served, callers)
	for position, i := range served {
		require.LessOrEqual(t, position, i+(maxHolders+1)*processes, "%v", served)
	}
	require.Greater(t, handoffs, callers/4)
}
