//go:build full

package redislock_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/reservationstest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/locktest"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/recordstest"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestRedisConformance(t *testing.T) {
	t.Parallel()
	guardtest.Conformance(t, onRedis(t, 0))
}

func TestQuorumConformance(t *testing.T) {
	t.Parallel()
	if testkit.Isolate(t) {
		return
	}

	servers := redistest.StartMasters(t, 5)
	locktest.Run(t, func(t *testing.T) locktest.Fixture {
		proxies := make(proxySet)
		var proxied []string
		for _, s := range servers {
			proxies[s.Addr()] = redistest.NewProxy(t, s.Addr())
			proxied = append(proxied, proxies[s.Addr()].Addr())
		}

		return guardtest.WithMinTTL(locktest.Fixture{
			Locker: openQuorum(t, proxied, conformanceTimeout(t)),
			Peer:   openQuorum(t, addrsOf(servers), conformanceTimeout(t)),
			MinTTL: realServerTTL,
			Lose: func(key string) {
				for _, s := range servers {
					require.NoError(t, s.Client().Del(t.Context(), lockKey(key)).Err())
				}
			},
			LocalWork: true,
			Break:     func() { proxies.blackHole(true) },
			Heal:      func() { proxies.blackHole(false) },
		})
	})
}

// With one connection for each kind of call, concurrent calls always form batches.
func TestSingleShardConformance(t *testing.T) {
	t.Parallel()
	guardtest.Conformance(t, onRedis(t, 1, redislock.WithSingleShard()))
}

func TestClusterStoreConformance(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	storeConformance(t, func(t *testing.T) *redislock.Locker { return open(t, cluster.Client()) })
}

func TestQuorumRecords(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 3)
	recordstest.RunQuorum(t, func(t *testing.T) records.Store { return openQuorum(t, addrsOf(servers)).Records() })
}

func TestQuorumReservations(t *testing.T) {
	t.Parallel()
	addrs := addrsOf(redistest.StartMasters(t, 3))
	reversed := []string{addrs[2], addrs[1], addrs[0]}
	reservationstest.Run(t, func(t *testing.T) reservationstest.Opened {
		return reservationstest.Opened{Store: openQuorum(t, addrs).Reservations(), Peer: openQuorum(t, reversed).Reservations()}
	})
}

// See TestOnlyTheFirstCallOfAnOutageIsSlow. The test is serial because of its margin of 5 ms.
func TestOnlyTheFirstCallOfAnOutageIsSlowOnSentinelAndCluster(t *testing.T) {
	check := func(t *testing.T, client redis.UniversalClient, proxied proxySet) {
		l := open(t, client, defaultTimeout)
		for _, key := range []string{"first", "key"} { // on two different masters of the Cluster
			release(t, acquire(t, l, key, lock.Options{}))
		}

		proxied.blackHole(true)
		requireAcquireFails(t, l, "key", lock.Options{}) // the first call to each master is slow
		requireOutage(t, l)

		proxied.blackHole(false)
		awaitAcquire(t, l, "key", lock.Options{TTL: outageTTL, Wait: patience}, 2*time.Second)
	}

	t.Run("sentinel", func(t *testing.T) {
		sentinel := redistest.StartSentinel(t)
		proxied := sentinelProxies(t, sentinel)
		check(t, sentinel.Client(func(o *redis.FailoverOptions) { o.Dialer = proxied.dial }), proxied)
	})

	t.Run("cluster", func(t *testing.T) {
		cluster := redistest.StartCluster(t)
		proxied := proxiesOf(t, cluster.Addrs()...)
		check(t, cluster.Client(func(o *redis.ClusterOptions) { o.Dialer = proxied.dial }), proxied)
	})
}

// TestMain checks that no goroutines remain.
func TestCloseDuringAnOutageReturnsInTime(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	single, err := redislock.New(dial(t, b.proxy.Addr()), discardEvents)
	require.NoError(t, err)

	cluster := redistest.StartCluster(t)
	proxied := proxiesOf(t, cluster.Addrs()...)
	many, err := redislock.New(cluster.Client(func(o *redis.ClusterOptions) { o.Dialer = proxied.dial }), discardEvents)
	require.NoError(t, err)

	for _, l := range []*redislock.Locker{single, many} {
		acquire(t, l, "held", lock.Options{})
	}

	blackHole.begin(t, b)
	proxied.blackHole(true)
	for _, l := range []*redislock.Locker{single, many} {
		go func() { _, _ = l.Acquire(context.Background(), "held", lock.Options{Wait: time.Minute}) }()
		requireOutage(t, l)
		start := time.Now()
		_ = l.Close()
		require.Less(t, time.Since(start), 5*time.Second)
	}
}

// Two masters die and restart empty, and then two others do. No call fails, no lease is
// lost, and no two leases overlap.
func TestQuorumSurvivesTheLossOfTwoOfFiveMasters(t *testing.T) {
	const ttl = 2 * time.Second
	servers := redistest.StartMasters(t, 5)
	pods := make([]*redislock.Locker, 3)
	for i := range pods {
		pods[i] = openQuorum(t, addrsOf(servers), defaultTimeout)
	}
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
