package redislock_test

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// Masters 0 to 2 grant the lock, and master 0 dies before it stores the fence. Masters 1 to 3
// grant the next attempt, and master 1 dies in the same way.
func TestQuorumAcquireSurvivesMastersThatDieBetweenItsPhases(t *testing.T) {
	onServers(t, 5, func(t *testing.T, q fakes) {
		q[3].steal("key")
		q[4].steal("key")
		l := q.openWith(func(f *fake) *redis.Client {
			client, i := f.client(), slices.Index(q, f)
			var agreements atomic.Int32
			client.AddHook(beforeCommand(func(cmd redis.Cmder) {
				if isAgree(cmd) && i < 2 && agreements.Add(1) == int32(i+1) {
					f.disconnect()
					q[3+i].flushAll()
				}
			}))
			return client
		})

		release(t, acquire(t, l, "key", lock.Options{Wait: patience}))
	})
}

// isAgree recognises quorum_agree.lua by the number of its KEYS and ARGV.
func isAgree(cmd redis.Cmder) bool { return len(cmd.Args()) == 3+5+5 }

// Calls fail within a second, and succeed again when a majority is back.
func TestQuorumIsUnavailableWithoutAMajority(t *testing.T) {
	for name, begin := range networkOutages {
		t.Run(name, func(t *testing.T) {
			onServers(t, 3, func(t *testing.T, q fakes) {
				l := q.open()
				held := acquire(t, l, "held", lock.Options{TTL: 2 * time.Second})

				q.majority().each(begin)
				err := requireAcquireFails(t, l, "key", lock.Options{Wait: patience})
				require.Regexp(t, "1 of 3 servers answer: redis at "+q[0].addr+".+; redis at "+q[1].addr, err)
				require.ErrorIs(t, awaitEnd(t, held), lock.ErrExpired)

				q.each((*fake).heal)
				requireRecovered(t, l, "key")
			})
		})
	}
}

func TestQuorumSendsNoAcquireDuringAKnownOutage(t *testing.T) {
	onServers(t, 3, func(t *testing.T, q fakes) {
		l := q.open()
		q.majority().each((*fake).disconnect)
		requireAcquireFails(t, l, "first", lock.Options{})
		require.ErrorContains(t, requireAcquireFails(t, l, "key", lock.Options{Wait: patience}), "1 of 3 servers answer")
		require.Empty(t, q[2].keys("*key*"))
	})
}

// The calls include the renewal of a lease whose TTL is shorter than the time needed to detect
// the silence.
func TestQuorumSilentMinorityDelaysNoCall(t *testing.T) {
	onServers(t, 5, func(t *testing.T, q fakes) {
		l, other := q.open(), q.open()
		short := acquire(t, l, "short", lock.Options{TTL: 300 * time.Millisecond})
		q[0].silence()
		q[3].silence()

		for range 8 {
			start := time.Now()
			lease := acquire(t, l, "key", lock.Options{})
			assertElapsed(t, 0, start)
			waiter := startWaiter(t.Context(), other, lock.Options{})
			time.Sleep(200 * time.Millisecond)

			start = time.Now()
			release(t, lease)
			assertElapsed(t, 0, start)
			release(t, requireGranted(t, waiter, 100*time.Millisecond)) // the longest wait for the silent inboxes
		}
		release(t, short)
	})
}

// Renewals restore the lock on each master that has lost it, even if that master always replies last.
func TestQuorumLeaseSurvivesARollingRestart(t *testing.T) {
	onServers(t, 5, func(t *testing.T, q fakes) {
		const ttl = time.Second
		l, peer := q.open(), q.peer()
		q[0].delay(20 * time.Millisecond)
		q[1].delay(20 * time.Millisecond)
		held := acquire(t, l, "key", lock.Options{TTL: ttl})

		for i, f := range q {
			f.restart()
			time.Sleep(ttl) // one renewal finds the lock missing, and the next restores it
			require.True(t, f.locked("key"), "server %d", i)
			require.Equal(t, fmt.Sprint(held.Fence()+63), f.admin.Get(t.Context(), "reqlock:{key}:fence").Val(), "the last fence of the block")
		}

		_, err := peer.Acquire(t.Context(), "key", lock.Options{TTL: ttl, Wait: ttl})
		require.ErrorIs(t, err, lock.ErrBusy)
		release(t, held)
		require.Greater(t, acquire(t, peer, "key", lock.Options{TTL: ttl, Wait: patience}).Fence(), held.Fence())
	})
}

func TestQuorumDelayedRenewalDoesNotRestoreAReleasedLock(t *testing.T) {
	onServers(t, 3, func(t *testing.T, q fakes) {
		held := acquire(t, q.open(), "key", lock.Options{TTL: 30 * time.Second})
		settle()
		slow := q[0]
		slow.flushAll()
		slow.awaitScript() // this renewal finds the lock missing, so the next one tries to restore it
		settle()
		slow.link.Delay(time.Second, latency)
		q[1].awaitScript()
		slow.heal()

		release(t, held)
		settle()
		require.Len(t, slow.takeScripts(), 1, "the release must overtake the renewal")
		slow.awaitScript()
		require.False(t, slow.locked("key"))
	})
}

// Each grant comes from a different majority, whose members have stored different fences.
func TestQuorumFencesRiseAcrossMajorities(t *testing.T) {
	onServers(t, 5, func(t *testing.T, q fakes) {
		last := uint64(time.Now().Add(time.Hour).UnixMicro())
		require.NoError(t, q[0].admin.Set(t.Context(), "reqlock:{key}:fence", last, time.Hour).Err())

		for round, dead := range [][2]int{{3, 4}, {0, 1}, {2, 3}, {0, 4}, {1, 2}} {
			l := q.open()
			q[dead[0]].disconnect()
			q[dead[1]].disconnect()

			lease := acquire(t, l, "key", lock.Options{})
			require.Greater(t, lease.Fence(), last, "round %d", round)
			last = lease.Fence() + 63 // local hand-offs can use the whole block

			release(t, lease)
			require.NoError(t, l.Close())
			q.each((*fake).heal)
		}
	})
}

// A majority restarts empty. A process that starts later cannot detect that, and gets a
// key that is still held. The old lease ends at its next renewal, and a resource that
// compares fences rejects its writes even before that.
func TestQuorumDataLossFencesTheOldHolder(t *testing.T) {
	onServers(t, 5, func(t *testing.T, q fakes) {
		const ttl = 3 * time.Second
		older := acquire(t, q.open(), "key", lock.Options{TTL: ttl})
		settle()

		q.majority().each((*fake).restart)
		restarted := time.Now()
		newer := acquire(t, q.peer(), "key", lock.Options{TTL: ttl})
		require.Greater(t, newer.Fence(), older.Fence())

		require.ErrorIs(t, awaitEnd(t, older), lock.ErrStolen)
		require.Less(t, time.Since(restarted), ttl/3+time.Millisecond)
		require.ErrorIs(t, older.Release(t.Context()), lock.ErrStolen)
		requireAlive(t, newer, ttl)
	})
}

// Both processes were connected before the restart, so they can detect it.
func TestQuorumGrantsNoKeyAfterARestartUntilTheOldLeaseEnds(t *testing.T) {
	onServers(t, 3, func(t *testing.T, q fakes) {
		o := lock.Options{TTL: 2 * time.Second, Wait: patience}
		l, peer := q.open(), q.peer()
		held := acquire(t, l, "key", o)
		q.each((*fake).restart)
		restarted := time.Now()
		acquire(t, peer, "key", o)
		require.ErrorIs(t, context.Cause(held.Context()), lock.ErrExpired)
		// An attempt between the ends of two grace periods gets only a minority, and pauses for up to 30 ms.
		require.WithinRange(t, time.Now(), restarted.Add(o.TTL), restarted.Add(o.TTL+35*time.Millisecond))
	})
}

func TestQuorumWorksWithASilentMember(t *testing.T) {
	onServers(t, 3, func(t *testing.T, q fakes) {
		seen := new(guardtest.Events)
		l := q.open(redislock.WithObserver(seen.Observe))
		q[0].silence()
		acquireMany(t, l, 10)
		guardtest.Await[lock.BackendFailed](t, seen)
		acquireMany(t, l, 10)
		q[0].heal()
		guardtest.Await[lock.BackendRecovered](t, seen)
		require.Empty(t, q[0].keys("*:lock"), "a delayed acquire has left its lock")
	})
}

// A majority of the members has restarted, and the key is free.
func TestQuorumGracePeriodIsUnavailableNotBusy(t *testing.T) {
	for _, n := range []int{3, 4} {
		t.Run(fmt.Sprint(n, " servers"), func(t *testing.T) {
			onServers(t, n, func(t *testing.T, q fakes) {
				l := q.open()
				q.majority().each((*fake).restart)
				q[n-1].delay(10 * time.Millisecond) // the refusals of the others end each attempt

				for _, wait := range []time.Duration{0, time.Second} {
					requireGraceLeft(t, l, lock.Options{TTL: outageTTL, Wait: wait}, outageTTL)
				}

				release(t, acquire(t, l, "free", lock.Options{TTL: outageTTL, Wait: patience}))
			})
		})
	}
}

// Half of the members are no majority, but they are enough to refuse a lock. That must not
// count as an outage, and a waiter must wait for a message instead of polling.
func TestQuorumOfEvenSizeReportsAHeldKeyAsBusy(t *testing.T) {
	onServers(t, 4, func(t *testing.T, q fakes) {
		l := q.open()
		held := acquire(t, q.peer(), "key", lock.Options{})
		_, err := l.Acquire(t.Context(), "key", lock.Options{})
		require.ErrorIs(t, err, lock.ErrBusy)

		pending := startWaiter(t.Context(), l, lock.Options{})
		q[0].takeCalls()
		time.Sleep(time.Second)
		require.Zero(t, len(q[0].takeScripts()))
		release(t, held)
		release(t, requireGrantedNow(t, pending))
	})
}

func TestQuorumInterruptWithTooFewVotesDoesNotReportAFreeKey(t *testing.T) {
	onServers(t, 5, func(t *testing.T, q fakes) {
		l := q.open()
		held := acquire(t, q.peer(), "key", lock.Options{})
		settle()
		q[0].disconnect()
		q[3:].each((*fake).flushAll)
		_, err := l.Interrupt(t.Context(), "key")
		require.ErrorIs(t, err, lock.ErrUnavailable)
		require.ErrorIs(t, awaitEnd(t, held), lock.ErrInterrupted)
	})
}

// A majority no longer has the lease. One reply that shows another holder is enough for
// ErrStolen, even if the other such replies have not arrived.
func TestQuorumReportsAStolenLockIfOneMemberSeesIt(t *testing.T) {
	onServers(t, 5, func(t *testing.T, q fakes) {
		lease := acquire(t, q.open(), "key", lock.Options{})
		settle()
		q.each((*fake).flushAll)
		q.majority().each(func(f *fake) { f.steal("key") })
		q[:2].each(func(f *fake) { f.delay(200 * time.Millisecond) }) // the other three servers reply first
		require.ErrorIs(t, lease.Release(t.Context()), lock.ErrStolen)
	})
}
