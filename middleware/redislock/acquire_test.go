package redislock_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// Without contention, a Locker needs no pub/sub, and leaves only the fence counter in Redis.
func TestAcquireAndReleaseTakeTwoCommands(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	l := open(t, server.Client())
	release(t, acquire(t, l, "key", lock.Options{}))

	const pairs = 50
	monitor := server.Monitor(t)
	for i := range pairs {
		release(t, acquire(t, l, "key", lock.Options{Wait: time.Duration(i%2) * time.Second}))
	}
	calls := monitor.Stop().TopLevel()

	require.Equal(t, slices.Repeat([]string{"evalsha"}, 2*pairs), calls.WithoutSetUp().Names())
	require.Less(t, len(calls), 3*pairs, "the set-up must not be repeated for each lock")
	require.Equal(t, map[string]int64{"publish": 0, "subscribe": 0}, server.Commands("publish", "subscribe"))
	require.Equal(t, []string{"reqlock:{key}:fence"}, server.Keys("*"))
}

func TestOnlyOneWaiterPerProcessSendsCommands(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		acquire(t, f.peer(), "key", lock.Options{TTL: longTTL})
		startWaiter(t.Context(), l, lock.Options{})
		f.takeCalls()

		var all sync.WaitGroup
		for range 100 {
			all.Go(func() {
				_, err := l.Acquire(t.Context(), "key", lock.Options{Wait: 2 * time.Second, MaxQueue: 200})
				assert.ErrorIs(t, err, lock.ErrBusy)
			})
		}
		all.Wait()
		require.Empty(t, f.takeScripts())
	})
}

// A Locker never writes a lock without a TTL. If a waiter finds one, it must still pause
// between attempts.
func TestForeignLockWithoutTTLCausesNoBusyLoop(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		require.NoError(t, f.admin.Set(t.Context(), lockKey("key"), "foreign", 0).Err())
		_, err := f.open().Acquire(t.Context(), "key", lock.Options{Wait: time.Second})
		require.ErrorIs(t, err, lock.ErrBusy)
		assert.Less(t, len(f.takeScripts()), 10)
	})
}

// Non-waiting calls for one key share a round trip if they arrive before the command is sent.
func TestTriesShareARoundTrip(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		acquire(t, f.peer(), "key", lock.Options{})
		f.delay(100 * time.Millisecond)
		f.takeCalls()

		var all sync.WaitGroup
		for range 200 {
			all.Go(func() {
				_, err := l.Acquire(t.Context(), "key", lock.Options{})
				assert.ErrorIs(t, err, lock.ErrBusy)
			})
		}
		all.Wait()
		// One command serves the first call, and one serves the calls that arrived while it was in flight.
		assert.LessOrEqual(t, len(f.takeScripts()), 2)
	})
}

// A non-waiting call must not use the reply to a command that was sent before the call
// began, because that reply may be out of date.
func TestTryDoesNotShareAnOlderReply(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		held := acquire(t, f.peer(), "key", lock.Options{})
		f.link.Delay(latency, 100*time.Millisecond)
		old := acquireLater(t.Context(), l, lock.Options{})
		settle()
		release(t, held)
		_, err := l.Acquire(t.Context(), "key", lock.Options{})
		require.NoError(t, err, "the key was free before this call began")
		require.ErrorIs(t, (<-old).err, lock.ErrBusy)
	})
}

// The context is cancelled while the command is in flight.
func TestCancelledAcquireReturnsTheCauseNotErrBusy(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		acquire(t, f.peer(), "key", lock.Options{})
		f.delay(200 * time.Millisecond)

		for _, wait := range []time.Duration{0, 20 * time.Millisecond} {
			ctx, cancel := context.WithCancelCause(t.Context())
			time.AfterFunc(50*time.Millisecond, func() { cancel(errCancelled) })
			_, err := l.Acquire(ctx, "key", lock.Options{Wait: wait})
			require.ErrorIs(t, err, errCancelled)
			require.NotErrorIs(t, err, lock.ErrBusy)
		}
	})
}

// Each lease has a greater fence than the previous one, regardless of how that one ended.
// TestDeadHolderBlocksItsKeyForTheTTL covers a holder that crashes.
func TestFencesRise(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t, "appendonly yes")
	ctx := t.Context()
	l := open(t, server.Client(), redislock.WithRestartGrace(0))

	ends := []struct {
		name string
		end  func(lock.Lease)
	}{
		{"released", func(s lock.Lease) { require.NoError(t, s.Release(ctx)) }},
		{"expired", func(lock.Lease) {
			require.NoError(t, server.Client().PExpire(ctx, lockKey("key"), time.Millisecond).Err())
		}},
		{"lost", func(lock.Lease) { require.NoError(t, server.Client().Del(ctx, lockKey("key")).Err()) }},
		{"restart with the data", func(s lock.Lease) { require.NoError(t, s.Release(ctx)); server.Restart() }},
		{"all data deleted", func(lock.Lease) { require.NoError(t, server.Client().FlushAll(ctx).Err()) }},
		{"restart without the data", func(lock.Lease) {
			require.NoError(t, server.Client().FlushAll(ctx).Err())
			server.Restart()
		}},
	}

	var last uint64
	for range repeats(3) {
		for _, e := range ends {
			// If a background command failed during the restart, the Locker
			// reports an outage until its next probe succeeds.
			var lease lock.Lease
			var err error
			require.Eventually(t, func() bool {
				lease, err = l.Acquire(ctx, "key", lock.Options{TTL: longTTL, Wait: patience})
				return !errors.Is(err, lock.ErrUnavailable)
			}, patience, time.Millisecond, e.name)

			require.NoError(t, err, e.name)
			require.Greater(t, lease.Fence(), last, e.name)
			require.Less(t, lease.Fence(), uint64(1)<<53)
			last = lease.Fence()
			e.end(lease)
			_ = lease.Release(ctx)
		}
	}
}

// The counter is ahead of the server's clock, and continues without losing precision.
func TestEachGrantAdvancesTheFenceByOneBlock(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	a, b := open(t, server.Client()), open(t, server.Client())
	const ahead, block = uint64(1)<<52 + 1, 64 // block is the number of fences per grant
	require.NoError(t, server.Client().Set(t.Context(), "reqlock:{key}:fence", ahead, 0).Err())

	lease := acquire(t, a, "key", lock.Options{TTL: longTTL})
	for i := range uint64(5) {
		require.Equal(t, ahead+1+i*block, lease.Fence())
		pending := enqueue(t.Context(), t, server, b, 0, lock.Options{TTL: longTTL})
		release(t, lease)
		lease = requireGranted(t, pending, soon)
		a, b = b, a
	}

	release(t, lease)
	require.Equal(t, ahead+1+6*block, acquire(t, a, "key", lock.Options{}).Fence(), "the fence of a free key")
}

func TestForeignValueInTheFenceKeyIsHarmless(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	seen := new(guardtest.Events)
	l := open(t, server.Client(), redislock.WithObserver(seen.Observe))
	require.NoError(t, server.Client().Set(t.Context(), "reqlock:{key}:fence", "text", 0).Err())
	lease := acquire(t, l, "key", lock.Options{})
	require.Positive(t, lease.Fence())
	release(t, lease)
	require.Empty(t, seen.All())
}

// This applies both to a free key and to a key that another process holds.
func TestWorkOptionAddsNoCommands(t *testing.T) {
	t.Parallel()
	rounds := repeats(20)

	count := func(work func() string) (sent, inScripts int) {
		server := redistest.Start(t)
		local, remote := open(t, server.Client()), open(t, server.Client())
		o := func() lock.Options { return lock.Options{TTL: longTTL, Wait: time.Minute, Work: work()} }

		round := func(l, other *redislock.Locker) {
			release(t, acquire(t, l, "key", o()))
			lease := acquire(t, l, "key", o())
			next := enqueue(t.Context(), t, server, other, 0, o())
			release(t, lease)
			release(t, requireGranted(t, next, soon))
		}

		round(local, remote) // loads the scripts and opens the inboxes
		round(remote, local)

		m := server.Monitor(t)
		for range rounds {
			round(local, remote)
		}
		calls := m.Stop()
		return len(calls.TopLevel().Named("evalsha", "eval", "publish")), len(calls.InScripts())
	}

	n := 0
	plain, plainInScripts := count(func() string { return "" })
	sent, inScripts := count(func() string { n++; return strings.Repeat("w", n) })
	require.Equal(t, plain, sent, "commands sent")
	require.Equal(t, plainInScripts, inScripts, "commands in scripts")
}

// A call with the same Work as the holder gets a SameError. Its Run shows whether the
// holder is in this process.
func TestSameWorkErrorIdentifiesTheRun(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	local, remote := open(t, server.Client()), open(t, server.Client())

	for work, inToken := range map[string]string{ // a token contains short, URL-safe Work, or else a digest
		"w":                         `\.w$`,
		"with spaces. and dots":     `\.%[0-9a-f]{64}$`,
		strings.Repeat("long", 100): `\.%[0-9a-f]{64}$`,
		"\xff":                      `\.%[0-9a-f]{64}$`,
	} {
		lease := acquire(t, local, "key", lock.Options{Work: work})
		require.Regexp(t, inToken, server.Client().Get(t.Context(), lockKey("key")).Val())

		var run string
		for _, l := range []*redislock.Locker{local, remote} {
			for _, wait := range []time.Duration{0, time.Second} {
				_, err := l.Acquire(t.Context(), "key", lock.Options{Work: work, Wait: wait})
				same, ok := errors.AsType[*lock.SameError](err)
				require.True(t, ok, "%v", err)
				run = cmp.Or(run, same.Run)
				require.Equal(t, run, same.Run, "every call must get the same name")
				require.Equal(t, l == local, l.Runs().Here(run))
			}
		}
		release(t, lease)
	}
}

// The newest interrupting call gets the lock, even if the holder is slow to stop. Older
// waiters fail with ErrInterrupted.
func TestNewestInterruptingCallKeepsTheLock(t *testing.T) {
	for _, stopDelay := range []time.Duration{0, 400 * time.Millisecond} {
		runInBubble(t, fmt.Sprint(stopDelay), func(t *testing.T, f *fake) {
			pods := []*redislock.Locker{f.open(), f.open(), f.open()}

			stop := func(lease lock.Lease) {
				<-lease.Context().Done()
				time.Sleep(stopDelay)
				assert.NoError(t, lease.Release(t.Context()))
			}
			interrupt := func(i int) <-chan grant {
				return startWaiter(t.Context(), pods[i%3], lock.Options{Work: fmt.Sprint("work", i), Interrupt: true})
			}

			var others sync.WaitGroup
			first := acquire(t, pods[0], "key", lock.Options{Work: "first"})
			others.Go(func() { stop(first) })
			for i := range 5 {
				grants := interrupt(i)
				others.Go(func() {
					if g := <-grants; g.err != nil {
						assert.ErrorIs(t, g.err, lock.ErrInterrupted)
					} else {
						stop(g.lease)
					}
				})
			}

			lease := requireGranted(t, interrupt(5), stopDelay+time.Millisecond)
			others.Wait()
			requireAlive(t, lease, time.Second)
		})
	}
}
