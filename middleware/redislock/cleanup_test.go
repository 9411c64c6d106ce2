package redislock_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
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
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		f.holdReplies()
		requireAcquireFails(t, l, "key", lock.Options{TTL: longTTL})
		require.NotEmpty(t, f.keys("*:fence"), "Redis has granted the lock")
		f.link.Cut()
		f.heal()
		f.requireUnlocked("key")
	})
}

// The acquire reaches Redis long after its caller has given up, and after its own clean-up.
func TestDelayedAcquireLeavesNoLock(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		f.link.Delay(5*time.Second, latency)
		requireAcquireFails(t, l, "key", lock.Options{TTL: longTTL})
		f.heal()
		time.Sleep(2 * time.Second)
		require.True(t, slices.ContainsFunc(f.takeScripts(), isLeave))
		time.Sleep(3 * time.Second)
		require.True(t, slices.ContainsFunc(f.takeScripts(), isAcquire))
		require.False(t, f.locked("key"))
	})
}

// The first attempt is delayed, and the second finds the key held, so the caller gets
// ErrBusy. The first attempt must not take the lock when it arrives.
func TestDelayedAcquireAfterABusyReplyLeavesNoLock(t *testing.T) {
	for _, wait := range []time.Duration{0, 600 * time.Millisecond} {
		runInBubble(t, fmt.Sprint(wait), func(t *testing.T, f *fake) {
			l := f.open()
			held := acquire(t, f.peer(), "key", lock.Options{})

			f.link.SilenceOpen() // the second attempt uses a new connection
			_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL, Wait: wait})
			require.ErrorIs(t, err, lock.ErrBusy)

			release(t, held)
			time.Sleep(2 * time.Second)
			f.heal()
			f.requireUnlocked("key")
		})
	}
}

// The repeated release finds no lock, but must not report that the lease has expired.
// The repeated script finds the lock of the first attempt, and must not report the key as held.
func TestAcquireIsRepeatedAfterALostReply(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l := openWarm(t, b)
	var lease lock.Lease
	loseReply(t, b, func() (err error) {
		lease, err = l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL})
		return err
	})
	release(t, lease)
	require.Empty(t, b.Keys("*:lock"))
}

func TestReleaseWithALostReplySucceeds(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l := openWarm(t, b)
	lease := acquire(t, l, "key", lock.Options{TTL: longTTL})
	loseReply(t, b, func() error { return lease.Release(t.Context()) })
	require.Empty(t, b.Keys("*:lock"))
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
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		mine := acquire(t, l, "mine", lock.Options{TTL: longTTL})
		acquire(t, f.peer(), "key", lock.Options{TTL: longTTL})
		ctx, cancel := context.WithCancel(t.Context())
		cancelled := startWaiter(ctx, l, lock.Options{})

		f.disconnect()
		require.ErrorIs(t, mine.Release(t.Context()), lock.ErrUnavailable)
		cancel()
		require.Error(t, (<-cancelled).err)

		time.Sleep(longTTL / 2)
		require.True(t, f.locked("mine"))
		require.NotEmpty(t, f.queue())

		f.heal()
		f.requireUnlocked("mine")
		require.Empty(t, f.queue())
	})
}

func TestFailedCleanupOfOneKeyDoesNotBlockOthers(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		poisoned := acquire(t, l, "poisoned", lock.Options{TTL: longTTL})
		other := acquire(t, l, "other", lock.Options{TTL: longTTL})
		f.disconnect()
		require.ErrorIs(t, poisoned.Release(t.Context()), lock.ErrUnavailable)
		require.ErrorIs(t, other.Release(t.Context()), lock.ErrUnavailable)
		require.NoError(t, f.admin.Set(t.Context(), "reqlock:{poisoned}:tombstones", "not a zset", 0).Err())
		f.heal()
		f.requireUnlocked("other")
	})
}

// delayLeaves returns a hook that delays each call of leave.lua.
func delayLeaves(d time.Duration) redis.Hook {
	return beforeCommand(func(cmd redis.Cmder) {
		if cmd.Args()[2] == 5 { // the number of keys
			time.Sleep(d)
		}
	})
}

// Redis runs the abandoned acquires when it resumes. A repeated call must not find the
// lock of its own first attempt.
func TestLateGrantsAreFreedBeforeTheOutageEnds(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		client := f.client()
		client.AddHook(delayLeaves(50 * time.Millisecond))
		l := f.openWith(client)

		f.silence()
		err := requireAcquireFails(t, l, "key", lock.Options{TTL: longTTL})

		f.heal()
		require.Eventually(t, func() bool {
			_, err = l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL})
			return !errors.Is(err, lock.ErrUnavailable)
		}, time.Second, time.Millisecond)
		require.NoError(t, err)
	})
}

// The circuit breaker stays closed here, so nothing else waits for the clean-up.
func TestAbandonedTokenIsNotContention(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		var failing atomic.Bool
		client := f.client()
		client.AddHook(roundTripHook(func([]redis.Cmder) error {
			if failing.Load() {
				return errors.New("not sent")
			}
			return nil
		}))
		client.AddHook(delayLeaves(200 * time.Millisecond))
		l := f.openWith(client)

		for _, o := range []lock.Options{{TTL: longTTL}, {TTL: longTTL, Work: "same"}} {
			lease := acquire(t, l, "key", o)
			failing.Store(true)
			require.ErrorIs(t, lease.Release(t.Context()), lock.ErrUnavailable)
			failing.Store(false)
			release(t, acquire(t, l, "key", o))
		}
	})
}

// The release of the previous local holder puts the waiter into the queue in Redis. When
// the waiter is cancelled, it must remove that entry, although it has sent no command
// itself.
func TestWaiterQueuedByAReleaseIsRemovedWhenCancelled(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open(redislock.WithHandoff(1))
		release(t, acquire(t, l, "key", lock.Options{Work: "opens the inbox"}))

		lease := acquire(t, l, "key", lock.Options{})
		pending := startWaiter(t.Context(), f.peer(), lock.Options{})
		ctx, cancel := context.WithCancelCause(t.Context())
		cancelled := startWaiter(ctx, l, lock.Options{})

		release(t, lease)
		other := requireGrantedNow(t, pending)
		settle()
		require.Len(t, f.queue(), 1)

		cancel(errCancelled)
		require.ErrorIs(t, (<-cancelled).err, errCancelled)
		settle()
		require.Empty(t, f.queue())

		release(t, other)
		require.False(t, f.locked("key"))
	})
}

// cancelAfter returns a context that is cancelled with errCancelled after d.
func cancelAfter(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeoutCause(t.Context(), d, errCancelled)
	t.Cleanup(cancel)
	return ctx
}

// The waiter is cancelled at each step of the release and the grant.
func TestWaiterCancelledDuringItsGrantDoesNotDelayTheNext(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		a, b, c := f.open(), f.open(), f.open()
		for step := range 8 {
			lease := acquire(t, a, "key", lock.Options{})
			releaseAt := time.Now().Add(time.Millisecond)
			cancelled := startWaiter(cancelAfter(t, time.Millisecond+time.Duration(step)*latency/2), b, lock.Options{})
			remaining := startWaiter(t.Context(), c, lock.Options{})

			time.Sleep(time.Until(releaseAt))
			release(t, lease)
			releaseUnlessCancelled(t, <-cancelled, errCancelled)
			release(t, requireGrantedNow(t, remaining))
		}
	})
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

	eventually(t, func() bool { return len(server.Keys("*:lock")) == 0 })
}

// The holder's release queues the next local waiter in Redis. That waiter is cancelled at each step of the release.
func TestLocalWaiterCancelledDuringTheReleaseLeavesNoLock(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open(redislock.WithHandoff(1))
		for step := range 8 {
			lease := acquire(t, l, "key", lock.Options{})
			releaseAt := time.Now().Add(time.Millisecond)
			cancelled := startWaiter(cancelAfter(t, time.Millisecond+time.Duration(step)*latency/2), l, lock.Options{})

			time.Sleep(time.Until(releaseAt))
			release(t, lease)
			releaseUnlessCancelled(t, <-cancelled, errCancelled)
			f.requireUnlocked("key")
		}
	})
}

// A caller that is cancelled while its acquire finds a grant passes the lease on. Its
// clean-up must not free the next holder's lock.
func TestWaiterCancelledWhileFindingItsGrantKeepsTheNextHolderSafe(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		client, peer := f.client(), f.peer()
		held := acquire(t, peer, "key", lock.Options{TTL: longTTL})

		var armed atomic.Bool
		client.AddHook(beforeCommand(func(redis.Cmder) {
			if armed.CompareAndSwap(true, false) { // the first waiter repeats its acquire
				assert.NoError(t, held.Release(t.Context()))
				cancel()
			}
		}))
		l := f.openWith(client)

		first, second := startWaiter(ctx, l, lock.Options{}), startWaiter(t.Context(), l, lock.Options{})
		armed.Store(true)
		require.ErrorIs(t, (<-first).err, context.Canceled)

		next := requireGrantedNow(t, second)
		_, err := peer.Acquire(t.Context(), "key", lock.Options{Wait: time.Second})
		require.ErrorIs(t, err, lock.ErrBusy)
		release(t, next)
	})
}

// Cancelled waiters must leave the queue quickly even on a slow link, because Redis can
// grant them the lock until then.
func TestManyCancelledWaitersAreRemovedConcurrently(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		const n, roundTrip = 30, 60 * time.Millisecond
		holder, waiter := f.peer(), f.open()
		ctx, cancel := context.WithCancel(t.Context())

		for i := range n {
			acquire(t, holder, fmt.Sprint("key", i), lock.Options{})
			acquireKeyLater(ctx, waiter, fmt.Sprint("key", i), lock.Options{Wait: time.Minute})
		}
		settle()
		require.Len(t, f.keys("*:queue"), n)

		f.delay(roundTrip)
		cancel()
		time.Sleep(2 * roundTrip) // the first removal, and one batch for the others
		require.Empty(t, f.keys("*:queue"))
		require.Empty(t, f.keys("*:entries"))
	})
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

// The deadline passes while the command is in transit. The command still reaches Redis afterwards.
func TestAcquirePastItsDeadlineLeavesNoLock(t *testing.T) {
	for _, wait := range []time.Duration{0, longTTL} {
		runInBubble(t, fmt.Sprint("wait=", wait), func(t *testing.T, f *fake) {
			l := f.open()
			f.silence()

			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			defer cancel()
			start := time.Now()
			_, err := l.Acquire(ctx, "key", lock.Options{TTL: longTTL, Wait: wait})
			require.ErrorIs(t, err, context.DeadlineExceeded)
			assert.Less(t, time.Since(start), time.Second)

			f.heal()
			f.requireUnlocked("key")
			require.True(t, slices.ContainsFunc(f.takeScripts(), isAcquire), "the command did not reach Redis")
		})
	}
}
