//go:build full

package redislock_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// Who comes is told at once also where another caller of the process has asked for the same
// key before the outage was noticed, and waits for an answer still.
func TestWhoComesBehindOneThatAskedIsToldAtOnce(t *testing.T) {
	t.Parallel()
	single := startBackend(t)
	addrs := addrsOf(redistest.StartMasters(t, 3))
	away := proxiesOf(t, addrs[:2]...)
	for name, tt := range map[string]struct {
		locks *redislock.Locker
		begin func()
	}{
		"single": {open(t, dial(t, single.line.Addr()), defaultTimeout), func() { blackHole.begin(t, single) }},
		"quorum": {openQuorum(t, []string{away[addrs[0]].Addr(), away[addrs[1]].Addr(), addrs[2]}, defaultTimeout), func() { away.blackHole(true) }},
	} {
		t.Run(name, func(t *testing.T) {
			require.NoError(t, acquire(t, tt.locks, "first", lock.Options{}).Release(t.Context()))
			tt.begin()
			ask := func(key string, wait time.Duration) <-chan time.Duration {
				told := make(chan time.Duration, 1)
				go func() {
					start := time.Now()
					_, err := tt.locks.Acquire(t.Context(), key, lock.Options{Wait: wait})
					assert.ErrorIs(t, err, lock.ErrUnavailable)
					told <- time.Since(start)
				}()
				return told
			}
			first := ask("first", 0)
			time.Sleep(400 * time.Millisecond)
			second := ask("second", time.Minute)
			<-first
			for _, wait := range []time.Duration{0, time.Minute} {
				require.Less(t, <-ask("second", wait), 200*time.Millisecond)
			}
			require.Greater(t, <-second, 400*time.Millisecond, "it was told before the others came")
		})
	}
}

// A process that starts in an outage of a Cluster, of which it knows nothing yet.
func TestClusterOutageFromTheStart(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	far := proxiesOf(t, cluster.Addrs()...)
	far.blackHole(true)
	seen := new(guardtest.Events)
	l := open(t, cluster.Client(func(o *redis.ClusterOptions) { o.Dialer = far.dial }), redislock.WithObserver(seen.Observe), defaultTimeout)
	requireOutage(t, l)
	far.blackHole(false)
	guardtest.Await[lock.BackendRecovered](t, seen)
	require.NoError(t, acquire(t, l, "key", lock.Options{}).Release(t.Context()))
	assert.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)
}

// A quorum does without a member that does not answer, and is not held up by it.
func TestQuorumWithoutAMember(t *testing.T) {
	t.Parallel()
	addrs := addrsOf(redistest.StartMasters(t, 3))
	away := proxiesOf(t, addrs[0])
	seen := new(guardtest.Events)
	l := openQuorum(t, []string{away[addrs[0]].Addr(), addrs[1], addrs[2]}, redislock.WithObserver(seen.Observe), defaultTimeout)
	crowd(t, l, 10)
	away.blackHole(true)
	crowd(t, l, 10)
	guardtest.Await[lock.BackendFailed](t, seen)
	crowd(t, l, 10)
	away.blackHole(false)
	guardtest.Await[lock.BackendRecovered](t, seen)
}

// Most members of a quorum were restarted, and what they say of a key that nobody holds
// is that it is kept back, not that it is another's.
func TestQuorumKeepsBack(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 3)
	l := openQuorum(t, addrsOf(servers), defaultTimeout)
	require.NoError(t, acquire(t, l, "key", lock.Options{TTL: outageTTL}).Release(t.Context()))
	awaitWarm(t, 1, servers...)
	servers[0].Restart()
	servers[1].Restart()
	for _, wait := range []time.Duration{0, 100 * time.Millisecond, time.Second} {
		_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: outageTTL, Wait: wait})
		require.ErrorIs(t, err, lock.ErrUnavailable)
		var until *lock.UnavailableError
		require.ErrorAs(t, err, &until)
		require.Greater(t, until.After, outageTTL/4, wait)
	}
	require.NoError(t, acquire(t, l, "key", lock.Options{TTL: outageTTL, Wait: patience}).Release(t.Context()))
}

// Close is over in time also where nothing answers, and leaves nothing running: see
// TestMain.
func TestCloseInAnOutage(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	single, err := redislock.New(dial(t, b.line.Addr()), unobserved)
	require.NoError(t, err)
	cluster := redistest.StartCluster(t)
	far := proxiesOf(t, cluster.Addrs()...)
	many, err := redislock.New(cluster.Client(func(o *redis.ClusterOptions) { o.Dialer = far.dial }), unobserved)
	require.NoError(t, err)
	for _, l := range []*redislock.Locker{single, many} {
		acquire(t, l, "held", lock.Options{})
	}
	blackHole.begin(t, b)
	far.blackHole(true)
	for _, l := range []*redislock.Locker{single, many} {
		go func() { _, _ = l.Acquire(context.Background(), "held", lock.Options{Wait: time.Minute}) }()
		requireOutage(t, l)
		start := time.Now()
		_ = l.Close()
		require.Less(t, time.Since(start), 5*time.Second)
	}
}

// A quorum one of whose members is away from the start is none the worse: who waits for a
// holder is not told of an outage.
func TestQuorumStartsWithoutAMember(t *testing.T) {
	t.Parallel()
	addrs := addrsOf(redistest.StartMasters(t, 3))
	away := proxiesOf(t, addrs[0])
	proxy := away[addrs[0]]
	proxy.Refuse(true)
	for range 20 {
		l := openQuorum(t, []string{proxy.Addr(), addrs[1], addrs[2]})
		held := acquire(t, l, "key", lock.Options{})
		got := make(chan error, 1)
		go func() {
			lease, err := l.Acquire(t.Context(), "key", lock.Options{Wait: patience})
			if err == nil {
				err = lease.Release(t.Context())
			}
			got <- err
		}()
		pause(20 * time.Millisecond)
		require.NoError(t, held.Release(t.Context()))
		require.NoError(t, receive(t, got))
	}
	proxy.Refuse(false)
}

// A member that has what is in nobody's way, and answers ahead of another, does not decide.
func TestQuorumRecordsOfASlowMember(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 3)
	lines, addrs := quorumLines(t, servers)
	s := openQuorum(t, addrs, defaultTimeout).Records()
	write(t, s, records.ID{Key: "warm", Name: "name"}, "data")
	lines[2].Delay(50 * time.Millisecond) // longer than members are waited for that don't matter
	stray := servers[0].Client().Set(t.Context(), "reqlock:{key}:replay:name", "c1 stray", time.Minute)
	require.NoError(t, stray.Err())
	found, err := s.Claim(t.Context(), record, records.Claim{Fence: 2, Data: "claim", Keep: time.Minute})
	require.NoError(t, err)
	require.Nil(t, found)
	written, err := s.Write(t.Context(), record, 2, "data", time.Minute)
	require.NoError(t, err)
	require.True(t, written)
}

// In a quorum a subject is on one member, others are on others, and those of one that is away
// are unavailable; the rest is not.
func TestQuorumReservationsWithoutOne(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 3)
	lines, addrs := quorumLines(t, servers)
	s := openQuorum(t, addrs, defaultTimeout).Reservations()
	const many = 60
	subject := func(i int) string { return fmt.Sprint("subject", i) }
	for i := range many {
		reserve(t, s, subject(i), reservationOf(10, manyTokens))
	}
	on := make(map[string]int)
	for i, server := range servers {
		keys := server.Keys("*:quota")
		require.Greater(t, len(keys), many/10)
		for _, key := range keys {
			on[key] = i
		}
	}
	require.Len(t, on, many)
	lines[0].Refuse(true)
	lines[0].CutAll()
	for i := range many {
		start := time.Now()
		_, err := s.Reserve(t.Context(), subject(i), reservationOf(10, manyTokens))
		if on["reqlock:{"+subject(i)+"}:quota"] == 0 {
			requireUnavailable(t, err, time.Since(start))
		} else {
			require.NoError(t, err)
		}
	}
	lines[0].Refuse(false)
	eventually(t, func() bool {
		for i := range many {
			if _, err := s.Look(t.Context(), subject(i), reservationOf(1, manyTokens)); err != nil {
				return false
			}
		}
		return true
	})
}
