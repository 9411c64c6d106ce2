package redislock_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

const outageTTL = 5 * time.Second

// requireOutage requires that callers of l are told within a second of an outage that
// has just begun, and those who come later at once.
func requireOutage(t *testing.T, l *redislock.Locker) {
	t.Helper()
	start := time.Now()
	_, err := l.Acquire(t.Context(), "first", lock.Options{TTL: outageTTL, Wait: time.Minute})
	requireUnavailable(t, err, time.Since(start))
	requireOutageKnown(t, l)
}

func requireOutageKnown(t *testing.T, l *redislock.Locker) {
	t.Helper()
	asks := map[string]func() error{
		"wait": func() error {
			_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: outageTTL, Wait: time.Minute})
			return err
		},
		"try":       func() error { _, err := l.Acquire(t.Context(), "key", lock.Options{TTL: outageTTL}); return err },
		"interrupt": func() error { _, err := l.Interrupt(t.Context(), "key"); return err },
	}
	for name, ask := range asks {
		var took []time.Duration
		for range 40 {
			start := time.Now()
			err := ask()
			took = append(took, time.Since(start))
			requireUnavailable(t, err, took[len(took)-1])
		}
		slices.Sort(took)
		require.Less(t, took[35], 5*time.Millisecond, "%s: %v", name, took) // a busy machine may hold up a few
	}
}

// An outage costs one second once, whatever the kind of Redis: then callers are told
// at once, until it is over, which is noticed without anybody asking.
func TestAnOutageCostsOnce(t *testing.T) {
	single := func(f failure) func(*testing.T) (*redislock.Locker, func(), func()) {
		return func(t *testing.T) (*redislock.Locker, func(), func()) {
			b := startBackend(t)
			return open(t, dial(t, b.line.Addr()), defaultTimeout), func() { f.begin(t, b) }, func() { f.over(t, b) }
		}
	}
	topologies := map[string]func(*testing.T) (l *redislock.Locker, begin, over func()){
		"killed":       single(killed),
		"stopped":      single(stopped),
		"refused":      single(refused),
		"black hole":   single(blackHole),
		"replies lost": single(noReplies),
		"too slow":     single(failure{"", func(_ *testing.T, b backend) { b.line.Delay(time.Second) }, func(_ *testing.T, b backend) { b.line.Delay(0) }}),
	}
	if testkit.Full {
		topologies["sentinel"] = func(t *testing.T) (*redislock.Locker, func(), func()) {
			sentinel := redistest.StartSentinel(t)
			far := proxiesOf(t, append(addrsOf(sentinel.Servers()), sentinel.Addrs()...)...)
			l := open(t, sentinel.Client(func(o *redis.FailoverOptions) { o.Dialer = far.dial }), defaultTimeout)
			return l, func() { far.blackHole(true) }, func() { far.blackHole(false) }
		}
		topologies["cluster"] = func(t *testing.T) (*redislock.Locker, func(), func()) {
			cluster := redistest.StartCluster(t)
			far := proxiesOf(t, cluster.Addrs()...)
			l := open(t, cluster.Client(func(o *redis.ClusterOptions) { o.Dialer = far.dial }), defaultTimeout)
			for _, key := range []string{"first", "key"} { // of two masters
				require.NoError(t, acquire(t, l, key, lock.Options{}).Release(t.Context()))
			}
			return l, func() {
				far.blackHole(true)
				_, _ = l.Acquire(t.Context(), "key", lock.Options{}) // each master costs it once
			}, func() { far.blackHole(false) }
		}
		topologies["quorum"] = func(t *testing.T) (*redislock.Locker, func(), func()) {
			addrs := addrsOf(redistest.StartMasters(t, 3))
			away := proxiesOf(t, addrs[:2]...)
			l := openQuorum(t, []string{away[addrs[0]].Addr(), away[addrs[1]].Addr(), addrs[2]}, defaultTimeout)
			return l, func() { away.blackHole(true) }, func() { away.blackHole(false) }
		}
	}
	for name, start := range topologies {
		t.Run(name, func(t *testing.T) {
			if name != "quorum" { // Its 5 ms include round trips to the remaining master.
				t.Parallel()
			}
			l, begin, over := start(t)
			require.NoError(t, acquire(t, l, "first", lock.Options{TTL: outageTTL}).Release(t.Context()))
			begin()
			requireOutage(t, l)
			over()
			within := 2 * time.Second
			if name == "killed" {
				within += outageTTL // for which keys are kept back
			}
			require.Eventually(t, func() bool {
				lease, err := l.Acquire(t.Context(), "key", lock.Options{TTL: outageTTL, Wait: patience})
				return err == nil && assert.NoError(t, lease.Release(t.Context()))
			}, within, time.Millisecond)
		})
	}
}

// Whoever waits when an outage is noticed is told then: behind a holder in another
// process, behind one in its own, and behind others of its own.
func TestWhoWaitsIsToldOfAnOutage(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	l, peer := open(t, dial(t, b.line.Addr()), defaultTimeout), open(t, b.Client())
	theirs, ours := acquire(t, peer, "theirs", lock.Options{TTL: longTTL}), acquire(t, l, "ours", lock.Options{TTL: longTTL})
	told := make(chan time.Time, 20)
	for i := range cap(told) {
		go func() {
			_, err := l.Acquire(t.Context(), []string{"theirs", "ours"}[i%2], lock.Options{Wait: time.Minute})
			assert.ErrorIs(t, err, lock.ErrUnavailable)
			told <- time.Now()
		}()
	}
	requireListens(t, b.Server, "theirs")

	blackHole.begin(t, b)
	start := time.Now()
	_, err := l.Acquire(t.Context(), "another", lock.Options{})
	requireUnavailable(t, err, time.Since(start))
	noticed := time.Now()
	for range cap(told) {
		select {
		case at := <-told:
			require.Less(t, at.Sub(noticed), 750*time.Millisecond) // a probe has to fail as well
		case <-time.After(patience):
			require.Fail(t, "somebody still waits")
		}
	}

	// Of their own holders they hear nothing, and take nothing away.
	require.NoError(t, ours.Context().Err())
	start = time.Now()
	require.ErrorIs(t, ours.Release(t.Context()), lock.ErrUnavailable)
	require.Less(t, time.Since(start), 250*time.Millisecond, "the rest is done in the background")
	blackHole.over(t, b)
	require.NoError(t, acquire(t, peer, "ours", lock.Options{Wait: lock.DefaultTTL / 2}).Release(t.Context()))
	require.NoError(t, theirs.Release(t.Context()))
	require.Eventually(t, func() bool {
		lease, err := l.Acquire(t.Context(), "theirs", lock.Options{Wait: patience})
		return err == nil && assert.NoError(t, lease.Release(t.Context()))
	}, patience, time.Millisecond)
}

// The operator reads that an outage is over also where nobody asks.
func TestOutageEndsByItself(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	seen := new(guardtest.Events)
	l := open(t, dial(t, b.line.Addr()), redislock.WithObserver(seen.Observe), defaultTimeout)
	require.NoError(t, acquire(t, l, "key", lock.Options{TTL: outageTTL}).Release(t.Context()))
	killed.begin(t, b)
	requireOutage(t, l)
	require.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)
	killed.over(t, b)
	over := time.Now()
	recovered := guardtest.Await[lock.BackendRecovered](t, seen)
	require.Less(t, time.Since(over), 3*time.Second)
	require.Equal(t, "redis at "+b.line.Addr(), recovered.Backend)
	require.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)

	// It may have forgotten holders.
	kept := guardtest.Of[lock.KeptBack](seen)
	require.Len(t, kept, 1)
	require.Equal(t, recovered.Backend, kept[0].Backend)
	require.InDelta(t, outageTTL, kept[0].For, float64(2*time.Second))
	for name, wait := range map[string]time.Duration{"a try": 0, "too short a wait": 500 * time.Millisecond} {
		start := time.Now()
		_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: outageTTL, Wait: wait})
		requireUnavailable(t, err, time.Since(start))
		var until *lock.UnavailableError
		require.ErrorAs(t, err, &until, name)
		require.Less(t, until.After, outageTTL)
		require.Greater(t, until.After, 500*time.Millisecond)
		require.Less(t, time.Since(start), 250*time.Millisecond, "%s: there is no point in waiting", name)
	}
	require.NoError(t, acquire(t, l, "key", lock.Options{TTL: outageTTL, Wait: patience}).Release(t.Context()))
}

// requireListens waits until one caller, in whatever process, waits for a key and hears
// of a grant, and has nothing to ask.
func requireListens(t *testing.T, server *redistest.Server, key string) {
	t.Helper()
	require.Eventually(t, func() bool {
		entries := server.Client().HVals(t.Context(), "reqlock:{"+key+"}:entries").Val()
		return len(entries) == 1 && strings.Contains(entries[0], "reqlock:inbox:")
	}, patience, time.Millisecond)
}

// tryFree says whether a key that nobody has can be had.
func tryFree(t *testing.T, l *redislock.Locker) bool {
	lease, err := l.Acquire(t.Context(), "free", lock.Options{TTL: outageTTL})
	return err == nil && assert.NoError(t, lease.Release(t.Context()))
}
