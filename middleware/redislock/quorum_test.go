//go:build full

package redislock_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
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

func quorumPods(t *testing.T, servers []*redistest.Server, n int) []*redislock.Locker {
	pods := make([]*redislock.Locker, n)
	for i := range pods {
		pods[i] = openQuorum(t, addrsOf(servers), defaultTimeout)
	}
	return pods
}

// Two masters die and restart empty, and then two others do. No call fails, no lease is
// lost, and no two leases overlap.
func TestQuorumSurvivesTheLossOfTwoOfFiveMasters(t *testing.T) {
	const ttl = 2 * time.Second
	servers := redistest.StartMasters(t, 5)
	pods := quorumPods(t, servers, 3)
	w := startLoad(t, ttl, []string{"a", "b", "c"}, pods...)
	w.awaitServed()
	for _, dying := range [][]*redistest.Server{servers[:2], servers[3:]} {
		for _, s := range dying {
			s.Kill()
		}
		w.requireRecovered("free", time.Now(), pods...)
		w.awaitServed()
		for _, s := range dying {
			s.Restart()
		}
		w.awaitServed()
		pause(2 * ttl) // the restarted masters vote again after this time
		w.awaitServed()
	}
	w.end(nil)
	for key, all := range w.leases {
		for _, held := range all {
			require.NoError(t, held.lost, key)
			require.NotErrorIs(t, held.released, lock.ErrLost, key) // a server may die during the release
		}
	}
	require.NoError(t, errors.Join(w.down...))
}

// Masters 0 to 2 grant the lock, and master 0 dies before it stores the fence. Masters 1 to 3
// grant the next attempt, and master 1 dies in the same way.
func TestQuorumAcquireSurvivesMastersThatDieBetweenItsPhases(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 5)
	var clients []redis.UniversalClient
	for _, s := range servers {
		clients = append(clients, dial(t, s.Addr()))
	}
	for i, spare := range servers[3:] {
		require.NoError(t, spare.Client().Set(t.Context(), lockKey("key"), "another", longTTL).Err())
		var agreements atomic.Int32
		clients[i].AddHook(beforeCommand(func(cmd redis.Cmder) {
			const agreeArgs = 3 + 5 + 5 // the command, KEYS and ARGV of quorum_agree.lua
			if len(cmd.Args()) == agreeArgs && agreements.Add(1) == int32(i+1) {
				servers[i].Kill()
				assert.NoError(t, spare.Client().Del(context.Background(), lockKey("key")).Err())
			}
		}))
	}
	l, err := redislock.NewQuorum(clients, discardEvents, longTimeout)
	require.NoError(t, err)
	defer l.Close()
	release(t, acquire(t, l, "key", lock.Options{TTL: longTTL, Wait: patience}))
}

// Calls fail within a second, and succeed again when a majority is back.
func TestQuorumIsUnavailableWithoutAMajority(t *testing.T) {
	t.Parallel()
	const ttl = 2 * time.Second
	servers := redistest.StartMasters(t, 3)
	for name, fault := range map[string]struct{ begin, over func(*redistest.Server) }{
		"killed": {(*redistest.Server).Kill, (*redistest.Server).Restart},
		"paused": {(*redistest.Server).Pause, (*redistest.Server).Resume},
	} {
		t.Run(name, func(t *testing.T) {
			l := openQuorum(t, addrsOf(servers), defaultTimeout)
			held := acquireAfterRecovery(t, l, "held", ttl) // the previous subtest may have left the key locked
			for _, s := range servers[:2] {
				fault.begin(s)
			}
			err := requireAcquireFails(t, l, "key", lock.Options{TTL: ttl, Wait: patience})
			require.ErrorContains(t, err, "1 of 3 servers answer")
			require.ErrorIs(t, awaitEnd(t, held), lock.ErrExpired)
			for _, s := range servers[:2] {
				fault.over(s)
			}
			release(t, acquireAfterRecovery(t, l, "key", ttl))
		})
	}
}

func TestQuorumSendsNoAcquireDuringAKnownOutage(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 3)
	l := openQuorum(t, addrsOf(servers), defaultTimeout)
	servers[0].Kill()
	servers[1].Kill()
	eventually(t, func() bool { // until both circuit breakers are open
		_, err := l.Acquire(t.Context(), "first", lock.Options{})
		return strings.Count(fmt.Sprint(err), "does not respond") == 2
	})
	err := requireAcquireFails(t, l, "key", lock.Options{Wait: patience})
	require.ErrorContains(t, err, "1 of 3 servers answer")
	require.Empty(t, servers[2].Keys("*{key}*"))
}

// The calls include the renewal of a lease whose TTL is shorter than the time needed to detect
// the silence.
func TestQuorumSilentMinorityDelaysNoCall(t *testing.T) {
	proxies, addrs := quorumProxies(t, redistest.StartMasters(t, 5))
	l, peer := openQuorum(t, addrs, defaultTimeout), openQuorum(t, addrs, defaultTimeout)
	release(t, acquire(t, l, "warm", lock.Options{})) // connecting can take longer than the short TTL
	short := acquire(t, l, "short", lock.Options{TTL: 300 * time.Millisecond})
	proxies[0].BlackHole(true)
	proxies[3].BlackHole(true)
	slowest := time.Duration(0)
	for begun := time.Now(); time.Since(begun) < 3*time.Second; {
		start := time.Now()
		lease := acquire(t, l, "key", lock.Options{})
		waiter := acquireLater(t.Context(), peer, lock.Options{Wait: patience})
		pause(5 * time.Millisecond)
		release(t, lease)
		release(t, requireGranted(t, waiter, soon))
		slowest = max(slowest, time.Since(start))
	}
	t.Logf("slowest: %v", slowest)
	require.Less(t, slowest, time.Second)
	require.NoError(t, short.Context().Err())
	release(t, short)
}

// Renewals restore the lock on each master that has lost it.
func TestQuorumLeaseSurvivesARollingRestart(t *testing.T) {
	t.Parallel()
	const ttl = time.Second
	servers := redistest.StartMasters(t, 5)
	pods := quorumPods(t, servers, 2)
	held := acquire(t, pods[0], "key", lock.Options{TTL: ttl})
	for _, s := range servers {
		s.Restart()
		require.Eventually(t, func() bool { return s.Client().Exists(t.Context(), lockKey("key")).Val() == 1 }, patience, time.Millisecond)
	}
	_, err := pods[1].Acquire(t.Context(), "key", lock.Options{TTL: ttl, Wait: ttl})
	require.ErrorIs(t, err, lock.ErrBusy)
	require.NoError(t, context.Cause(held.Context()))
	release(t, held)
	next := acquireAfterRecovery(t, pods[1], "key", ttl)
	require.Greater(t, next.Fence(), held.Fence())
	release(t, next)
}

// Each grant comes from a different majority, whose members have stored different fences.
func TestQuorumFencesRiseAcrossMajorities(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 5)
	ahead := uint64(time.Now().Add(time.Hour).UnixMicro())
	require.NoError(t, servers[0].Client().Set(t.Context(), "reqlock:{key}:fence", ahead, time.Hour).Err())
	last := ahead
	for round, dead := range [][2]int{{3, 4}, {0, 1}, {2, 3}, {0, 4}, {1, 2}} {
		l := openQuorum(t, addrsOf(servers), defaultTimeout)
		for _, i := range dead {
			servers[i].Pause()
		}
		lease := acquire(t, l, "key", lock.Options{Wait: patience})
		require.Greater(t, lease.Fence(), last, "round %d", round)
		last = lease.Fence()
		release(t, lease)
		for _, i := range dead {
			servers[i].Resume()
		}
	}
	require.Less(t, last, uint64(1)<<53)
}

// A majority restarts empty. A process that starts later cannot detect that, and gets a
// key that is still held. The old lease ends at its next renewal, and a resource that
// compares fences rejects its writes even before that.
func TestQuorumDataLossFencesTheOldHolder(t *testing.T) {
	t.Parallel()
	const ttl = 3 * time.Second
	servers := redistest.StartMasters(t, 5)
	older := acquire(t, openQuorum(t, addrsOf(servers)), "key", lock.Options{TTL: ttl})
	// Acquire returns with a majority. A slower command could lock a server after its restart.
	for _, s := range servers {
		eventually(t, func() bool { return s.Client().Exists(t.Context(), lockKey("key")).Val() == 1 })
	}
	for _, s := range servers[:3] {
		s.Restart()
	}
	newer := acquire(t, openQuorum(t, addrsOf(servers)), "key", lock.Options{TTL: ttl})
	requireStale(t, older, newer)
}

// Both processes were connected before the restart, so they can detect it.
func TestQuorumGrantsNoKeyAfterARestartUntilTheOldLeaseEnds(t *testing.T) {
	t.Parallel()
	const ttl = 2 * time.Second
	servers := redistest.StartMasters(t, 3)
	left, right := openQuorum(t, addrsOf(servers)), openQuorum(t, addrsOf(servers))
	held := acquire(t, left, "key", lock.Options{TTL: ttl})
	release(t, acquire(t, right, "other", lock.Options{TTL: ttl}))
	for _, s := range servers {
		s.Restart()
	}
	next := acquireAfterRecovery(t, right, "key", ttl)
	require.ErrorIs(t, context.Cause(held.Context()), lock.ErrLost)
	release(t, next)
}

// An acquire takes two commands and a release takes one. Only the fence counter remains
// afterwards.
func TestQuorumLockTakesThreeCommandsPerServer(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 5)
	l := openQuorum(t, addrsOf(servers))
	// Servers outside the majority can reply after the call has returned.
	awaitCalls := func(command string, want int64) {
		for i, s := range servers {
			require.Eventually(t, func() bool { return s.Commands(command)[command] == want }, patience, time.Millisecond, "server %d", i)
		}
	}
	release(t, acquire(t, l, "warm", lock.Options{}))
	awaitCalls("eval", 3)
	var before []int64
	var monitors []*redistest.Monitor
	for _, s := range servers {
		before = append(before, s.Commands("evalsha")["evalsha"])
		monitors = append(monitors, s.Monitor(t))
	}
	require.Equal(t, slices.Repeat(before[:1], len(servers)), before)
	const pairs = 5
	for i := range int64(pairs) {
		lease := acquire(t, l, "key", lock.Options{})
		awaitCalls("evalsha", before[0]+3*i+2)
		release(t, lease)
		awaitCalls("evalsha", before[0]+3*i+3)
	}
	for i, m := range monitors {
		require.Len(t, m.Stop().TopLevel().Named("evalsha", "eval"), 3*pairs, fmt.Sprint("server ", i))
		// A tombstone remains if the process had not read a reply before it released.
		require.Subset(t, []string{"reqlock:{key}:fence", "reqlock:{key}:tombstones"}, servers[i].Keys("*{key}*"))
	}
}

func TestQuorumWorksWithASilentMember(t *testing.T) {
	t.Parallel()
	addrs := addrsOf(redistest.StartMasters(t, 3))
	faulty := proxiesOf(t, addrs[0])
	seen := new(guardtest.Events)
	l := openQuorum(t, []string{faulty[addrs[0]].Addr(), addrs[1], addrs[2]}, redislock.WithObserver(seen.Observe), defaultTimeout)
	acquireMany(t, l, 10)
	faulty.blackHole(true)
	acquireMany(t, l, 10)
	guardtest.Await[lock.BackendFailed](t, seen)
	acquireMany(t, l, 10)
	faulty.blackHole(false)
	guardtest.Await[lock.BackendRecovered](t, seen)
}

// A majority of the members has restarted, and the key is free.
func TestQuorumGracePeriodIsUnavailableNotBusy(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 3)
	l := openQuorum(t, addrsOf(servers), defaultTimeout)
	release(t, acquire(t, l, "key", lock.Options{TTL: outageTTL}))
	awaitWarm(t, 1, servers...)
	servers[0].Restart()
	servers[1].Restart()
	for _, wait := range []time.Duration{0, 100 * time.Millisecond, time.Second} {
		_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: outageTTL, Wait: wait})
		require.ErrorIs(t, err, lock.ErrUnavailable)
		var unavailable *lock.UnavailableError
		require.ErrorAs(t, err, &unavailable)
		require.Greater(t, unavailable.After, outageTTL/4, wait)
	}
	release(t, acquire(t, l, "key", lock.Options{TTL: outageTTL, Wait: patience}))
}

// Half of the members are no majority, but they are enough to refuse a lock. That must not
// count as an outage.
func TestQuorumOfEvenSizeReportsAHeldKeyAsBusy(t *testing.T) {
	t.Parallel()
	pods := quorumPods(t, redistest.StartMasters(t, 4), 2)
	held := acquire(t, pods[0], "key", lock.Options{})
	for _, wait := range []time.Duration{0, 100 * time.Millisecond} {
		for range 10 {
			_, err := pods[1].Acquire(t.Context(), "key", lock.Options{Wait: wait})
			require.ErrorIs(t, err, lock.ErrBusy)
		}
	}
	release(t, held)
	release(t, acquire(t, pods[1], "key", lock.Options{Wait: time.Second}))
}

// Renewals must also restore the lock on masters that always reply last. Otherwise the
// lease would not survive a rolling restart.
func TestQuorumRenewalRestoresTheLockOnSlowMasters(t *testing.T) {
	t.Parallel()
	const ttl = time.Second
	servers := redistest.StartMasters(t, 5)
	proxies, addrs := quorumProxies(t, servers)
	l := openQuorum(t, addrs, defaultTimeout)
	proxies[3].Delay(10 * time.Millisecond)
	proxies[4].Delay(10 * time.Millisecond)
	held := acquire(t, l, "key", lock.Options{TTL: ttl})
	for _, i := range []int{3, 4, 0} {
		servers[i].Restart()
		require.Eventually(t, func() bool {
			return servers[i].Client().Exists(t.Context(), lockKey("key")).Val() == 1
		}, 3*ttl, time.Millisecond, "server %d", i)
	}
	_, err := openQuorum(t, addrs, defaultTimeout).Acquire(t.Context(), "key", lock.Options{TTL: ttl})
	require.ErrorIs(t, err, lock.ErrBusy)
	require.NoError(t, context.Cause(held.Context()))
	release(t, held)
}

func TestQuorumInterruptWithTooFewVotesDoesNotReportAFreeKey(t *testing.T) {
	t.Parallel()
	const ttl = 2 * time.Second
	servers := redistest.StartMasters(t, 5)
	servers[3].Kill()
	servers[4].Kill()
	pods := quorumPods(t, servers, 2)
	held := acquireAfterRecovery(t, pods[0], "key", ttl)
	servers[3].Restart()
	servers[4].Restart()
	servers[0].Kill()
	_, err := pods[1].Interrupt(t.Context(), "key")
	if err != nil { // no error if a renewal has already restored the lock on the restarted masters
		require.ErrorIs(t, err, lock.ErrUnavailable)
	}
	require.ErrorIs(t, awaitEnd(t, held), lock.ErrInterrupted)
}

// A majority no longer has the lease. One reply that shows another holder is enough for
// ErrStolen, even if the other such replies have not arrived.
func TestQuorumReportsAStolenLockIfOneMemberSeesIt(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 5)
	proxies, addrs := quorumProxies(t, servers)
	lease := acquire(t, openQuorum(t, addrs, defaultTimeout), "key", lock.Options{TTL: 3 * time.Second})
	require.Eventually(t, func() bool { // all servers have the lock after the next renewal at the latest
		for _, s := range servers {
			if s.Client().Exists(t.Context(), lockKey("key")).Val() == 0 {
				return false
			}
		}
		return true
	}, patience, time.Millisecond)
	for i, s := range servers {
		require.NoError(t, s.Client().Del(t.Context(), lockKey("key")).Err())
		if i < 3 {
			require.NoError(t, s.Client().Set(t.Context(), lockKey("key"), "another", time.Minute).Err())
		}
	}
	proxies[0].Delay(100 * time.Millisecond)
	proxies[1].Delay(100 * time.Millisecond) // the other three servers reply first
	require.ErrorIs(t, lease.Release(t.Context()), lock.ErrStolen)
}
