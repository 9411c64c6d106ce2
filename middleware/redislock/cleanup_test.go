package redislock_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestAcquireWithALostReplyLeavesNoLock(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l := open(t, dial(t, b.proxy.Addr()), defaultTimeout)
	release(t, acquire(t, l, "warm", lock.Options{}))

	b.proxy.DropReplies(true)
	requireAcquireFails(t, l, "key", lock.Options{TTL: longTTL})
	b.proxy.DropReplies(false)
	requireUnlocked(t, b.Server, "key")
}

// The acquire reaches Redis long after its caller has given up, and can arrive after its
// own clean-up.
func TestDelayedAcquireLeavesNoLock(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l := open(t, dial(t, b.proxy.Addr()), defaultTimeout)
	release(t, acquire(t, l, "warm", lock.Options{}))
	monitor := b.Monitor(t)

	b.proxy.Hold(true)
	requireAcquireFails(t, l, "key", lock.Options{TTL: longTTL})
	// Let both commands through. The clean-up uses a new connection, and the old
	// connections still deliver what they have buffered.
	b.proxy.Hold(false)

	var acquires, leaves int
	require.Eventually(t, func() bool {
		acquires, leaves = 0, 0
		for _, call := range monitor.Calls().TopLevel().Named("evalsha", "eval") {
			switch {
			case isAcquire(call):
				acquires++
			case isLeave(call):
				leaves++
			}
		}
		return acquires > 0 && leaves > 0
	}, patience, 10*time.Millisecond)
	requireUnlocked(t, b.Server, "key")
}

// The first attempt is delayed, and the second finds the key held, so the caller gets
// ErrBusy. The first attempt must not take the lock when it arrives.
func TestDelayedAcquireAfterABusyReplyLeavesNoLock(t *testing.T) {
	t.Parallel()
	for _, wait := range []time.Duration{0, 600 * time.Millisecond} {
		server := redistest.Start(t)
		slow := redistest.NewProxy(t, server.Addr())
		var direct atomic.Bool
		client := clientWithDialer(t, 1, func(ctx context.Context) (net.Conn, error) {
			addr := slow.Addr()
			if direct.Load() {
				addr = server.Addr()
			}
			return new(net.Dialer).DialContext(ctx, "tcp", addr)
		})
		peer := open(t, server.Client())
		l := open(t, client, redislock.WithTimeout(2*time.Second))
		release(t, acquire(t, l, "warm", lock.Options{}))

		held := acquire(t, peer, "key", lock.Options{TTL: longTTL})
		slow.Hold(true)
		direct.Store(true) // the second attempt uses a new connection
		_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL, Wait: wait})
		require.ErrorIs(t, err, lock.ErrBusy)
		release(t, held)
		slow.Hold(false)
		requireUnlocked(t, server, "key")
	}
}

// The repeated release finds no lock, but must not report that the lease has expired.
func TestReleaseWithALostReplySucceeds(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l := openWarm(t, b)
	lease := acquire(t, l, "key", lock.Options{TTL: longTTL})
	loseReply(t, b, func() error { return lease.Release(t.Context()) })
	requireUnlocked(t, b.Server, "key")
}

func TestInterruptIsRepeatedAfterALostReply(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	seen := new(guardtest.Events)
	l := openWarm(t, b, redislock.WithObserver(seen.Observe))
	held := acquire(t, open(t, b.Client()), "key", lock.Options{TTL: longTTL})
	loseReply(t, b, func() error {
		found, err := l.Interrupt(t.Context(), "key")
		assert.True(t, found)
		return err
	})
	require.Empty(t, seen.All())
	release(t, held)
}

// The outage lasts much longer than one clean-up attempt. Afterwards, the Locker still
// removes the unreleased lock and the queue entry.
func TestCleanupOutlastsAnOutage(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l, peer := open(t, dial(t, b.proxy.Addr())), open(t, b.Client())
	mine := acquire(t, l, "mine", lock.Options{TTL: longTTL})
	theirs := acquire(t, peer, "key", lock.Options{TTL: longTTL})
	ctx, cancel := context.WithCancelCause(t.Context())
	cancelled := enqueue(ctx, t, b.Server, l, 0, lock.Options{TTL: longTTL})
	b.proxy.Refuse(true)
	b.proxy.CutAll()
	require.ErrorIs(t, mine.Release(t.Context()), lock.ErrUnavailable)
	cancel(errors.New("gone"))
	require.Error(t, (<-cancelled).err)
	pause(2 * time.Second) // an attempt takes 800 ms at most
	require.NotEmpty(t, b.Keys("*{mine}:lock"))
	require.NotEmpty(t, b.Keys("*{key}:queue"))
	b.proxy.Refuse(false)
	requireUnlocked(t, b.Server, "mine")
	require.Eventually(t, func() bool { return len(b.Keys("*{key}:queue")) == 0 }, patience, time.Millisecond)
	release(t, theirs)
}

func TestFailedCleanupOfOneKeyDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l := open(t, dial(t, b.proxy.Addr()))
	ctx := t.Context()
	poisoned := acquire(t, l, "poisoned", lock.Options{TTL: longTTL})
	other := acquire(t, l, "other", lock.Options{TTL: longTTL})
	b.proxy.Refuse(true)
	b.proxy.CutAll()
	require.ErrorIs(t, poisoned.Release(ctx), lock.ErrUnavailable)
	require.ErrorIs(t, other.Release(ctx), lock.ErrUnavailable)
	require.NoError(t, b.Client().Set(ctx, "reqlock:{poisoned}:tombstones", "not a zset", 0).Err())
	b.proxy.Refuse(false)
	requireUnlocked(t, b.Server, "other")
}

// Redis runs the abandoned acquires when it resumes. A repeated call must not find the
// lock of its own first attempt.
func TestLateGrantsAreFreedBeforeTheOutageEnds(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	client := dial(t, b.Addr())
	client.AddHook(beforeCommand(func(cmd redis.Cmder) {
		if cmd.Args()[2] == 5 { // the number of keys of leave.lua
			pause(50 * time.Millisecond)
		}
	}))
	l := open(t, client, redislock.WithTimeout(2*time.Second))
	acquireMany(t, l, 1)
	b.Pause()
	_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL})
	require.ErrorIs(t, err, lock.ErrUnavailable)
	b.Resume()
	require.Eventually(t, func() bool {
		_, err = l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL})
		return !errors.Is(err, lock.ErrUnavailable)
	}, patience, time.Millisecond)
	require.NoError(t, err)
}

// The circuit breaker stays closed here, so nothing else waits for the clean-up.
func TestAbandonedTokenIsNotContention(t *testing.T) {
	t.Parallel()
	var failing atomic.Bool
	client := dial(t, redistest.Start(t).Addr())
	client.AddHook(roundTripHook(func(cmds []redis.Cmder) error {
		if failing.Load() {
			return errors.New("not sent")
		}
		if cmds[0].Args()[2] == 5 { // the number of keys of leave.lua
			pause(200 * time.Millisecond)
		}
		return nil
	}))
	l := open(t, client)
	for _, o := range []lock.Options{{TTL: longTTL}, {TTL: longTTL, Work: "same"}} {
		lease := acquire(t, l, "key", o)
		failing.Store(true)
		require.ErrorIs(t, lease.Release(t.Context()), lock.ErrUnavailable)
		failing.Store(false)
		release(t, acquire(t, l, "key", o))
	}
}

// The release of the previous local holder puts the waiter into the queue in Redis. When
// the waiter is cancelled, it must remove that entry, although it has sent no command
// itself.
func TestWaiterQueuedByAReleaseIsRemovedWhenCancelled(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	l, peer := open(t, server.Client(), redislock.WithHandoff(1)), open(t, server.Client())
	// Wait for another process once, so that l subscribes to grants.
	lease := acquire(t, peer, "key", lock.Options{TTL: longTTL})
	pending := enqueue(t.Context(), t, server, l, 0, lock.Options{TTL: longTTL})
	release(t, lease)
	lease = requireGranted(t, pending, soon)

	pending = enqueue(t.Context(), t, server, peer, 0, lock.Options{TTL: longTTL})
	ctx, cancel := context.WithCancelCause(t.Context())
	cancelled := enqueueBehind(ctx, t, l, lock.Options{TTL: longTTL, Wait: time.Minute})
	release(t, lease)
	other := requireGranted(t, pending, soon)
	awaitQueue(t, server, 1)
	pause(50 * time.Millisecond) // the call becomes the head of the local queue and waits
	cancel(errCancelled)
	require.ErrorIs(t, (<-cancelled).err, errCancelled)
	require.Eventually(t, func() bool { return waiting(t, server) == 0 }, patience, time.Millisecond)
	release(t, other)
	requireUnlocked(t, server, "key")
}

func TestWaiterCancelledDuringItsGrantDoesNotDelayTheNext(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	a, b, c := open(t, server.Client()), open(t, server.Client()), open(t, server.Client())
	for range repeats(50) {
		lease := acquire(t, a, "key", lock.Options{TTL: longTTL, Wait: soon})
		ctx, cancel := context.WithCancelCause(t.Context())
		cancelled := enqueue(ctx, t, server, b, 0, lock.Options{TTL: longTTL})
		remaining := enqueue(t.Context(), t, server, c, 1, lock.Options{TTL: longTTL})
		go cancel(errCancelled)
		release(t, lease)
		releaseUnlessCancelled(t, <-cancelled, errCancelled)
		release(t, requireGranted(t, remaining, soon))
	}
}

// The only call ahead is cancelled while it gets the lock. Non-waiting calls must still
// get the lock or ErrBusy immediately.
func TestTryBehindAWaiterCancelledDuringItsGrantReturns(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	l := open(t, server.Client())
	for range repeats(30) {
		lease := acquire(t, l, "key", lock.Options{TTL: longTTL, Wait: soon})
		ctx, cancel := context.WithCancelCause(t.Context())
		cancelled := enqueueBehind(ctx, t, l, lock.Options{TTL: longTTL, Wait: time.Minute})
		ended := make(chan struct{})
		var tries sync.WaitGroup
		for range 8 {
			tries.Go(func() {
				for {
					select {
					case <-ended:
						return
					default:
					}
					lease, err := l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL})
					if err == nil {
						assert.NoError(t, lease.Release(t.Context()))
					} else {
						assert.ErrorIs(t, err, lock.ErrBusy)
					}
				}
			})
		}
		go cancel(errCancelled)
		release(t, lease)
		if g := <-cancelled; g.err == nil {
			release(t, g.lease)
		}
		close(ended)
		tries.Wait()
	}
	requireUnlocked(t, server, "key")
}

// The holder's release queues the next local waiter in Redis while that waiter is cancelled.
func TestLocalWaiterCancelledDuringTheReleaseLeavesNoLock(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l := open(t, dial(t, b.proxy.Addr()), redislock.WithHandoff(1))
	release(t, acquire(t, l, "warm", lock.Options{}))
	b.proxy.Delay(5 * time.Millisecond)
	for i := range 30 {
		lease := acquire(t, l, "key", lock.Options{TTL: longTTL, Wait: soon})
		ctx, cancel := context.WithCancelCause(t.Context())
		grants := enqueueBehind(ctx, t, l, lock.Options{TTL: longTTL, Wait: time.Minute})
		time.AfterFunc(time.Duration(i)*500*time.Microsecond, func() { cancel(errCancelled) })
		release(t, lease)
		releaseUnlessCancelled(t, <-grants, errCancelled)
		cancel(nil)
	}
	requireUnlocked(t, b.Server, "key")
}

// A caller that is cancelled while its acquire finds a grant passes the lease on. Its
// clean-up must not free the next holder's lock.
func TestWaiterCancelledWhileFindingItsGrantKeepsTheNextHolderSafe(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	client := dial(t, server.Addr())
	peer := open(t, server.Client())
	held := acquire(t, peer, "key", lock.Options{TTL: longTTL})
	var armed atomic.Bool
	client.AddHook(beforeCommand(func(redis.Cmder) {
		if armed.CompareAndSwap(true, false) { // the first waiter repeats its acquire
			assert.NoError(t, held.Release(t.Context()))
			cancel()
		}
	}))
	l := open(t, client)
	first := enqueue(ctx, t, server, l, 0, lock.Options{TTL: longTTL})
	second := enqueueBehind(t.Context(), t, l, lock.Options{TTL: longTTL, Wait: time.Minute})
	armed.Store(true)
	require.ErrorIs(t, (<-first).err, context.Canceled)

	next := requireGranted(t, second, patience)
	_, err := peer.Acquire(t.Context(), "key", lock.Options{TTL: longTTL, Wait: 300 * time.Millisecond})
	require.ErrorIs(t, err, lock.ErrBusy)
	release(t, next)
}

// Cancelled waiters must leave the queue quickly even on a slow link, because Redis can
// grant them the lock until then.
func TestManyCancelledWaitersAreRemovedConcurrently(t *testing.T) {
	t.Parallel()
	const n = 100
	b := startBackend(t)
	holder, waiter := open(t, b.Client()), open(t, dial(t, b.proxy.Addr()))
	ctx, cancel := context.WithCancelCause(t.Context())
	defer cancel(nil)
	var all sync.WaitGroup
	for i := range n {
		key := fmt.Sprint("key", i)
		acquire(t, holder, key, lock.Options{TTL: longTTL})
		all.Go(func() {
			_, err := waiter.Acquire(ctx, key, lock.Options{TTL: longTTL, Wait: time.Minute})
			assert.ErrorIs(t, err, errCancelled)
		})
	}
	require.Eventually(t, func() bool { return len(b.Keys("*:queue")) == n }, patience, time.Millisecond)
	b.proxy.Delay(30 * time.Millisecond)
	cancel(errCancelled)
	all.Wait()
	// Sequential removal would take n times 60 ms.
	require.Eventually(t, func() bool { return len(b.Keys("*:queue")) == 0 }, soon, time.Millisecond)
	require.Empty(t, b.Keys("*:entries"))
}

func TestCloseRemovesWaitersFromTheQueue(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	holder, remaining := open(t, server.Client()), open(t, server.Client())
	for range repeats(20) {
		cancelled := open(t, server.Client())
		lease := acquire(t, holder, "key", lock.Options{TTL: longTTL})
		waiters := []<-chan grant{enqueue(t.Context(), t, server, cancelled, 0, lock.Options{TTL: longTTL})}
		for range 50 {
			pending := acquireLater(t.Context(), cancelled, lock.Options{TTL: longTTL, Wait: time.Minute})
			waiters = append(waiters, pending)
		}
		next := enqueue(t.Context(), t, server, remaining, 1, lock.Options{TTL: longTTL})
		require.NoError(t, cancelled.Close())
		require.EqualValues(t, 1, server.Client().ZCard(t.Context(), "reqlock:{key}:queue").Val())
		for _, pending := range waiters {
			require.ErrorIs(t, (<-pending).err, lock.ErrUnavailable)
		}
		release(t, lease)
		release(t, requireGranted(t, next, soon))
	}
}
