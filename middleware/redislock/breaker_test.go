package redislock_test

import (
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

const outageTTL = 5 * time.Second

// requireOutage requires that l reports an outage that has just begun within a second, and
// that later calls fail immediately.
func requireOutage(t *testing.T, l *redislock.Locker) {
	t.Helper()
	requireAcquireFails(t, l, "first", lock.Options{TTL: outageTTL, Wait: time.Minute})
	requireOutageKnown(t, l)
}

func requireOutageKnown(t *testing.T, l *redislock.Locker) {
	t.Helper()
	for name, call := range lockCalls(t, l) {
		var took []time.Duration
		for range 40 {
			watch := testkit.StartStopwatch()
			err := call()
			took = append(took, watch.Stop())
			requireUnavailable(t, err, took[len(took)-1])
		}

		slices.Sort(took)
		require.Less(t, took[35], 5*time.Millisecond, "%s: %v", name, took) // a busy machine may delay a few calls
	}
}

func lockCalls(t *testing.T, l *redislock.Locker) map[string]func() error {
	return map[string]func() error{
		"wait": func() error {
			_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: outageTTL, Wait: time.Minute})
			return err
		},
		"try":       func() error { _, err := l.Acquire(t.Context(), "key", lock.Options{TTL: outageTTL}); return err },
		"interrupt": func() error { _, err := l.Interrupt(t.Context(), "key"); return err },
	}
}

// The first call of an outage fails within a second, and later calls fail immediately. The Locker
// detects the end of the outage in the background.
func TestOnlyTheFirstCallOfAnOutageIsSlow(t *testing.T) {
	for name, begin := range map[string]func(*fake){
		"refused":    (*fake).disconnect,
		"silent":     (*fake).silence,
		"no replies": (*fake).holdReplies,
		"too slow":   func(f *fake) { f.delay(2 * time.Second) },
	} {
		t.Run(name, func(t *testing.T) {
			onEachTopology(t, func(t *testing.T, q fakes) {
				l := q.open()

				q.majority().each(begin)
				requireAcquireFails(t, l, "first", lock.Options{Wait: time.Minute})
				for range 10 { // during several probes
					requireFailNow(t, lockCalls(t, l))
					time.Sleep(200 * time.Millisecond)
				}

				q.each((*fake).heal)
				requireRecovered(t, l, "key")
			})
		})
	}
}

// Another local call sent an acquire for the same key before the outage was detected, and
// still waits for the reply. New calls must not wait for that reply.
func TestWaiterBehindAPendingAttemptFailsImmediatelyInAnOutage(t *testing.T) {
	onEachTopology(t, func(t *testing.T, q fakes) {
		l := q.open()
		q.majority().each((*fake).silence)
		first := acquireKeyLater(t.Context(), l, "first", lock.Options{})
		time.Sleep(400 * time.Millisecond)
		pending := startWaiter(t.Context(), l, lock.Options{})
		require.ErrorIs(t, (<-first).err, lock.ErrUnavailable)
		requireFailNow(t, lockCalls(t, l))
		require.Empty(t, pending, "the pending call returned before the later calls started")
		require.ErrorIs(t, (<-pending).err, lock.ErrUnavailable)
	})
}

// requireFailNow requires that each call returns ErrUnavailable without waiting. It must be called in a bubble.
func requireFailNow(t *testing.T, calls map[string]func() error) {
	t.Helper()
	for name, call := range calls {
		start := time.Now()
		requireUnavailable(t, call(), 0)
		assertElapsed(t, 0, start, name)
	}
}

// The waiters are behind a holder in another process, behind a local holder, and behind
// other local waiters.
func TestWaitersFailWhenAnOutageIsDetected(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l, peer := f.open(), f.peer()
		theirs, ours := acquire(t, peer, "key", lock.Options{TTL: longTTL}), acquire(t, l, "ours", lock.Options{TTL: longTTL})
		var waiters []<-chan grant
		for i := range 20 {
			waiters = append(waiters, acquireKeyLater(t.Context(), l, []string{"key", "ours"}[i%2], lock.Options{Wait: time.Minute}))
		}
		settle()

		f.silence()
		requireAcquireFails(t, l, "another", lock.Options{})
		detected := time.Now()
		for _, waiter := range waiters {
			require.ErrorIs(t, (<-waiter).err, lock.ErrUnavailable)
		}
		require.Less(t, time.Since(detected), 750*time.Millisecond) // a probe must fail too

		// The outage does not cancel the lease of the local holder, and its release continues in the background.
		require.NoError(t, ours.Context().Err())
		requireFailNow(t, map[string]func() error{"release": func() error { return ours.Release(t.Context()) }})
		f.heal()
		f.requireUnlocked("ours")
		release(t, theirs)
		requireRecovered(t, l, "key")
	})
}

// The key is free, so no call may return ErrBusy. That includes a call whose wait ends
// before the call ahead of it detects the outage.
func TestShortWaitDuringAnOutageIsUnavailableNotBusy(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		f.silence()
		requireShortWaitsAreUnavailable(t, l, func() {})
	})
}

// requireShortWaitsAreUnavailable starts calls for one key in a new outage, and then runs meanwhile.
func requireShortWaitsAreUnavailable(t *testing.T, l *redislock.Locker, meanwhile func()) {
	var all sync.WaitGroup
	for range 20 {
		all.Go(func() {
			watch := testkit.StartStopwatch()
			_, err := l.Acquire(t.Context(), "key", lock.Options{Wait: 20 * time.Millisecond})
			assert.ErrorIs(t, err, lock.ErrUnavailable)
			assert.Less(t, watch.Stop(), time.Second)
		})
	}
	meanwhile()
	all.Wait()
}

// The Locker still probes the server shortly after an outage. A failed probe must not
// start a new outage while callers have healthy connections.
func TestFailedProbesAfterAnOutageAreNotANewOutage(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		var hang atomic.Bool // whether new connections drop their replies
		l := f.openWith(f.hooked(20, func(c *hookedConn, _ string) {
			if !c.used && hang.Load() {
				c.silent.Store(true)
			}
		}))

		f.disconnect()
		requireOutage(t, l)
		f.heal()
		eventually(t, func() bool { return tryFree(t, l) })

		hang.Store(true)
		for range 40 {
			require.True(t, tryFree(t, l))
			time.Sleep(50 * time.Millisecond)
		}
	})
}

func TestRecoveryIsReportedWithoutTraffic(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		seen := new(guardtest.Events)
		l := f.open(redislock.WithObserver(seen.Observe))

		f.disconnect()
		requireOutage(t, l)
		require.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)

		f.heal()
		over := time.Now()
		recovered := guardtest.Await[lock.BackendRecovered](t, seen)
		// The first probe after a quiet second reports it. The pauses between probes double, from up to 200 ms.
		require.WithinRange(t, time.Now(), over.Add(time.Second), over.Add(2*time.Second+200*time.Millisecond))
		require.Equal(t, "redis at "+f.addr, recovered.Backend)
		require.Len(t, seen.All(), 2)
	})
}
