package redislock_test

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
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
	calls := map[string]func() error{
		"wait": func() error {
			_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: outageTTL, Wait: time.Minute})
			return err
		},
		"try":       func() error { _, err := l.Acquire(t.Context(), "key", lock.Options{TTL: outageTTL}); return err },
		"interrupt": func() error { _, err := l.Interrupt(t.Context(), "key"); return err },
	}
	for name, call := range calls {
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

// On every topology, the first call of an outage fails within a second, and later calls
// fail immediately. The Locker detects the end of the outage in the background.
// The test is serial because of its margin of 5 ms.
func TestOnlyTheFirstCallOfAnOutageIsSlow(t *testing.T) {
	single := func(f failure) func(*testing.T) (*redislock.Locker, func(), func()) {
		return func(t *testing.T) (*redislock.Locker, func(), func()) {
			b := startBackend(t)
			l := open(t, dial(t, b.proxy.Addr()), defaultTimeout, redislock.WithRestartGrace(0))
			return l, func() { f.begin(t, b) }, func() { f.over(t, b) }
		}
	}
	topologies := map[string]func(*testing.T) (l *redislock.Locker, begin, over func()){
		"killed":       single(killed),
		"stopped":      single(stopped),
		"refused":      single(refused),
		"black hole":   single(blackHole),
		"replies lost": single(noReplies),
		"too slow":     single(failure{"", func(_ *testing.T, b backend) { b.proxy.Delay(time.Second) }, func(_ *testing.T, b backend) { b.proxy.Delay(0) }}),
	}
	if testkit.Full {
		topologies["sentinel"] = func(t *testing.T) (*redislock.Locker, func(), func()) {
			sentinel := redistest.StartSentinel(t)
			proxied := sentinelProxies(t, sentinel)
			l := open(t, sentinel.Client(func(o *redis.FailoverOptions) { o.Dialer = proxied.dial }), defaultTimeout)
			return l, func() { proxied.blackHole(true) }, func() { proxied.blackHole(false) }
		}
		topologies["cluster"] = func(t *testing.T) (*redislock.Locker, func(), func()) {
			cluster := redistest.StartCluster(t)
			proxied := proxiesOf(t, cluster.Addrs()...)
			l := open(t, cluster.Client(func(o *redis.ClusterOptions) { o.Dialer = proxied.dial }), defaultTimeout)
			for _, key := range []string{"first", "key"} { // the keys are on two different masters
				release(t, acquire(t, l, key, lock.Options{}))
			}
			return l, func() {
				proxied.blackHole(true)
				_, _ = l.Acquire(t.Context(), "key", lock.Options{}) // the first call to each master is slow
			}, func() { proxied.blackHole(false) }
		}
		topologies["quorum"] = func(t *testing.T) (*redislock.Locker, func(), func()) {
			addrs := addrsOf(redistest.StartMasters(t, 3))
			faulty := proxiesOf(t, addrs[:2]...)
			l := openQuorum(t, []string{faulty[addrs[0]].Addr(), faulty[addrs[1]].Addr(), addrs[2]}, defaultTimeout)
			return l, func() { faulty.blackHole(true) }, func() { faulty.blackHole(false) }
		}
	}
	for name, start := range topologies {
		t.Run(name, func(t *testing.T) {
			if name != "quorum" { // The 5 ms of its Interrupt include a round trip to the remaining master.
				t.Parallel()
			}
			l, begin, over := start(t)
			release(t, acquire(t, l, "first", lock.Options{TTL: outageTTL}))
			begin()
			requireOutage(t, l)
			each(t, 500, func(i int) { // concurrent calls wait for the result of the first call for their key
				watch := testkit.StartStopwatch()
				_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: outageTTL, Wait: time.Duration(i%2) * time.Minute})
				assert.ErrorIs(t, err, lock.ErrUnavailable)
				assert.Less(t, watch.Stop(), time.Second)
			})
			over()
			awaitAcquire(t, l, "key", lock.Options{TTL: outageTTL, Wait: patience}, 2*time.Second)
		})
	}
}

// The waiters are behind a holder in another process, behind a local holder, and behind
// other local waiters.
func TestWaitersFailWhenAnOutageIsDetected(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l, peer := open(t, dial(t, b.proxy.Addr()), defaultTimeout), open(t, b.Client())
	theirs, ours := acquire(t, peer, "key", lock.Options{TTL: longTTL}), acquire(t, l, "ours", lock.Options{TTL: longTTL})
	failures := make(chan error, 20)
	for i := range cap(failures) {
		go func() {
			_, err := l.Acquire(t.Context(), []string{"key", "ours"}[i%2], lock.Options{Wait: time.Minute})
			failures <- err
		}()
	}
	awaitQueue(t, b.Server, 1)

	blackHole.begin(t, b)
	requireAcquireFails(t, l, "another", lock.Options{})
	watch := testkit.StartStopwatch()
	for range cap(failures) {
		require.ErrorIs(t, receive(t, failures), lock.ErrUnavailable)
	}
	require.Less(t, watch.Stop(), 750*time.Millisecond) // a probe must fail too

	// The outage does not cancel the lease of the local holder.
	require.NoError(t, ours.Context().Err())
	watch = testkit.StartStopwatch()
	require.ErrorIs(t, ours.Release(t.Context()), lock.ErrUnavailable)
	require.Less(t, watch.Stop(), 250*time.Millisecond, "the release must continue in the background")
	blackHole.over(t, b)
	release(t, acquire(t, peer, "ours", lock.Options{Wait: lock.DefaultTTL / 2}))
	release(t, theirs)
	awaitAcquire(t, l, "key", lock.Options{Wait: patience}, patience)
}

// The key is free, so no call may return ErrBusy. That includes a call whose wait ends
// before the call ahead of it detects the outage.
func TestShortWaitDuringAnOutageIsUnavailableNotBusy(t *testing.T) {
	t.Parallel()
	requireShortWaitsAreUnavailable(t, func() {})
}

// The attempt of the first call consists of two waits, so it gains more from the lag than one wait does.
func TestShortWaitOfAThrottledProcessIsUnavailableNotBusy(t *testing.T) {
	t.Parallel()
	if testkit.Isolate(t) {
		return
	}
	requireShortWaitsAreUnavailable(t, func() {
		for range 20 {
			suspendProcess(t, 100*time.Millisecond)
		}
	})
}

// requireShortWaitsAreUnavailable starts an outage and calls for one key, and then runs meanwhile.
func requireShortWaitsAreUnavailable(t *testing.T, meanwhile func()) {
	b := startBackend(t)
	l := open(t, dial(t, b.proxy.Addr()), defaultTimeout)
	release(t, acquire(t, l, "warm", lock.Options{}))
	b.proxy.BlackHole(true)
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
	b.proxy.BlackHole(false)
}

// The Locker still probes the server shortly after an outage. A failed probe must not
// start a new outage while callers have healthy connections.
func TestFailedProbesAfterAnOutageAreNotANewOutage(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	var hang atomic.Bool // whether new connections drop their replies
	l := open(t, dialHooked(t, b.proxy.Addr(), 0, func(c *hookedConn, _ string) {
		if !c.used && hang.Load() {
			c.silent.Store(true)
		}
	}), defaultTimeout)
	refused.begin(t, b)
	requireOutage(t, l)
	refused.over(t, b)
	require.Eventually(t, func() bool { return tryFree(t, l) }, patience, time.Millisecond)
	hang.Store(true)
	for start := time.Now(); time.Since(start) < 2*time.Second; {
		require.True(t, tryFree(t, l))
	}
}

func TestRecoveryIsReportedWithoutTraffic(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	seen := new(guardtest.Events)
	l := open(t, dial(t, b.proxy.Addr()), redislock.WithObserver(seen.Observe), defaultTimeout)
	release(t, acquire(t, l, "key", lock.Options{TTL: outageTTL}))
	killed.begin(t, b)
	requireOutage(t, l)
	require.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)
	killed.over(t, b)
	over := time.Now()
	recovered := guardtest.Await[lock.BackendRecovered](t, seen)
	require.Less(t, time.Since(over), 3*time.Second)
	require.Equal(t, "redis at "+b.proxy.Addr(), recovered.Backend)
	require.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)

	// The restarted server may have lost locks, so a grace period starts.
	graces := guardtest.Of[lock.KeptBack](seen)
	require.Len(t, graces, 1)
	require.Equal(t, recovered.Backend, graces[0].Backend)
	require.InDelta(t, outageTTL, graces[0].For, float64(2*time.Second))
	for name, wait := range map[string]time.Duration{"no wait": 0, "short wait": 500 * time.Millisecond} {
		start := time.Now()
		_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: outageTTL, Wait: wait})
		requireUnavailable(t, err, time.Since(start))
		var unavailable *lock.UnavailableError
		require.ErrorAs(t, err, &unavailable, name)
		require.Less(t, unavailable.After, outageTTL)
		require.Greater(t, unavailable.After, 500*time.Millisecond)
		require.Less(t, time.Since(start), 250*time.Millisecond, "%s: the call must not wait, because the grace period outlasts its wait", name)
	}
	release(t, acquire(t, l, "key", lock.Options{TTL: outageTTL, Wait: patience}))
}

// The Locker reads the server's run ID before it grants the first lease, even if INFO is
// slow. Otherwise it would miss a restart that follows immediately.
func TestRestartRightAfterTheFirstLeaseIsDetected(t *testing.T) {
	t.Parallel()
	const ttl = 3 * time.Second
	server := redistest.Start(t)
	l := open(t, dialHooked(t, server.Addr(), 0, func(_ *hookedConn, sent string) {
		if strings.Contains(sent, "\r\ninfo\r\n") {
			pause(200 * time.Millisecond)
		}
	}))
	acquire(t, l, "held", lock.Options{TTL: ttl})
	server.Restart()
	_, err := l.Acquire(t.Context(), "free", lock.Options{TTL: ttl})
	var unavailable *lock.UnavailableError
	require.ErrorAs(t, err, &unavailable)
	require.Greater(t, unavailable.After, time.Second)
}

// A restarted server may have lost a lock. The key must not be granted until the earlier
// lease has ended.
func TestRestartDoesNotCauseTwoHolders(t *testing.T) {
	t.Parallel()
	for _, config := range []string{"appendonly no", "appendonly yes"} {
		t.Run(config, func(t *testing.T) {
			t.Parallel()
			const ttl = 2 * time.Second
			server := redistest.Start(t, config)
			a, b := open(t, dial(t, server.Addr())), open(t, dial(t, server.Addr()))
			lease := acquire(t, a, "key", lock.Options{TTL: ttl})
			other := acquire(t, b, "other", lock.Options{TTL: ttl})
			awaitWarm(t, 2, server)
			server.Restart()
			restarted := time.Now()
			if config == "appendonly yes" { // both leases survive
				time.AfterFunc(2*ttl, func() { assert.NoError(t, lease.Release(t.Context())) })
			}
			next := grant{}
			for next.lease == nil && time.Since(restarted) < patience {
				next.lease, next.err = b.Acquire(t.Context(), "key", lock.Options{TTL: ttl, Wait: time.Minute})
				next.at = time.Now()
				if next.err != nil {
					require.ErrorIs(t, next.err, lock.ErrUnavailable)
				}
			}
			require.NoError(t, next.err)
			require.Error(t, context.Cause(lease.Context()), "the key has two holders")
			require.Greater(t, next.lease.Fence(), lease.Fence())
			release(t, next.lease)
			if config == "appendonly no" {
				require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrExpired)
				assert.Less(t, next.at.Sub(restarted), ttl+time.Second)
				require.ErrorIs(t, awaitEnd(t, other), lock.ErrExpired)
			} else {
				require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrReleased)
				release(t, other)
			}
		})
	}
}

// During the grace period after a restart, a free key returns ErrUnavailable. A key that
// was acquired after the restart returns ErrBusy.
func TestGracePeriodIsUnavailableUnlessTheKeyIsHeld(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	l, other := open(t, dial(t, server.Addr())), open(t, dial(t, server.Addr()))
	const ttl = 2 * time.Second
	release(t, acquire(t, l, "key", lock.Options{TTL: ttl}))
	awaitWarm(t, 2, server)
	server.Restart()
	requireAcquireFails(t, l, "key", lock.Options{TTL: ttl, Wait: 100 * time.Millisecond})
	// A Locker that starts after the restart cannot detect it.
	fresh := open(t, server.Client())
	held := acquire(t, fresh, "held", lock.Options{TTL: ttl})
	_, err := other.Acquire(t.Context(), "held", lock.Options{TTL: ttl, Wait: 10 * time.Millisecond})
	require.ErrorIs(t, err, lock.ErrBusy)
	release(t, held)
	release(t, acquire(t, l, "key", lock.Options{TTL: ttl, Wait: patience}))
}

// The Locker cannot rule out that an earlier server had granted locks to other processes.
func TestGracePeriodAppliesIfTheServerStartsAfterTheLocker(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	server.Kill()
	l := open(t, dial(t, server.Addr()))
	_, err := l.Acquire(t.Context(), "key", lock.Options{})
	require.ErrorIs(t, err, lock.ErrUnavailable)
	pause(2 * time.Second) // Redis reports its uptime in whole seconds
	server.Restart()
	require.Eventually(t, func() bool {
		_, err = l.Acquire(t.Context(), "key", lock.Options{})
		require.ErrorIs(t, err, lock.ErrUnavailable)
		unavailable, ok := base.As[*lock.UnavailableError](err)
		return ok && unavailable.After > lock.DefaultTTL/2
	}, patience, 10*time.Millisecond)
}

func TestRestartGraceReplacesTheLongestTTL(t *testing.T) {
	t.Parallel()
	for _, grace := range []time.Duration{0, time.Minute, 2 * time.Hour} {
		t.Run(grace.String(), func(t *testing.T) {
			t.Parallel()
			server := redistest.Start(t)
			l := open(t, server.Client(), redislock.WithRestartGrace(grace))
			o := lock.Options{TTL: time.Hour}
			release(t, acquire(t, l, "key", o))
			awaitWarm(t, 1, server)
			server.Restart()

			lease, err := l.Acquire(t.Context(), "key", o)
			if grace == 0 {
				require.NoError(t, err)
				release(t, lease)
				return
			}
			var unavailable *lock.UnavailableError
			require.ErrorAs(t, err, &unavailable)
			require.InDelta(t, grace, unavailable.After, float64(patience))
		})
	}
}

// Redis reports an uptime of one second as soon as its clock reaches the next full second.
func TestRoundedUptimeDoesNotShortenTheGracePeriod(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l, o := openWarm(t, b), lock.Options{TTL: time.Hour}
	release(t, acquire(t, l, "key", o))

	fullSecond := time.Now().Truncate(time.Second).Add(2 * time.Second)
	pause(time.Until(fullSecond) - 300*time.Millisecond)
	killed := time.Now()
	b.Restart()
	pause(time.Until(fullSecond) + 150*time.Millisecond)

	_, err := l.Acquire(t.Context(), "key", o)
	var unavailable *lock.UnavailableError
	require.ErrorAs(t, err, &unavailable)
	require.GreaterOrEqual(t, unavailable.After, o.TTL-time.Since(killed))
}
