//go:build full

package redislock_test

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"regexp"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/reservations"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// clusterPods returns the Lockers of n processes on one Cluster.
func clusterPods(t *testing.T, cluster *redistest.Cluster, n int) []*redislock.Locker {
	pods := make([]*redislock.Locker, n)
	for i := range pods {
		pods[i] = open(t, cluster.Client(), defaultTimeout)
	}
	return pods
}

// clusterKeys returns keys on all masters.
func clusterKeys(cluster *redistest.Cluster, prefixes ...string) (keys []string) {
	for _, master := range cluster.Masters() {
		for _, prefix := range prefixes {
			keys = append(keys, cluster.Key(master, prefix))
		}
	}
	return keys
}

// A master dies and is replaced. Each of its leases survives or is reported as lost, and
// its keys can be acquired again within a TTL.
func TestClusterFailover(t *testing.T) {
	t.Parallel()
	const ttl = 6 * time.Second
	cluster := redistest.StartCluster(t)
	keys := clusterKeys(cluster, "a", "b")
	old := cluster.Owner(keys[0])
	killUnderLoad(t, ttl, old, failoverSetup{
		keys: keys, held: cluster.Key(old, "held"), free: cluster.Key(old, "free"),
		replaced: func() { cluster.AwaitOwner(keys[0], old) },
	}, clusterPods(t, cluster, 3)...)
}

// A lock that was not replicated is lost with its master, so a second holder gets the key
// while the first still works. The first lease ends with ErrLost, and a resource that
// compares fences rejects its writes even before that.
func TestClusterFailoverThatLosesALockFencesTheOldHolder(t *testing.T) {
	t.Parallel()
	const ttl = 6 * time.Second
	cluster := redistest.StartCluster(t)
	pods := clusterPods(t, cluster, 2)
	old := cluster.Masters()[0]
	key := cluster.Key(old, "k")

	older := acquireUnreplicated(t, old, cluster.Replica(old), func() lock.Lease {
		return acquire(t, pods[0], key, lock.Options{TTL: ttl})
	})
	cluster.AwaitOwner(key, old)
	newer := acquireAfterRecovery(t, pods[1], key, ttl)
	requireStale(t, older, newer)
}

// A process that holds no lease and only tries to acquire finds the new master quickly,
// and reports the end of the outage.
func TestClusterFailoverIsDetectedWithoutLeases(t *testing.T) {
	t.Parallel()
	const ttl = 2 * time.Second
	cluster := redistest.StartCluster(t)
	seen := new(guardtest.Events)
	l := open(t, cluster.Client(), redislock.WithObserver(seen.Observe), defaultTimeout)
	old := cluster.Masters()[0]
	key := cluster.Key(old, "k")
	release(t, acquire(t, l, key, lock.Options{TTL: ttl}))
	requireReplicated(t, old)

	old.Kill()
	replaced := make(chan struct{})
	var callers sync.WaitGroup
	callers.Go(func() {
		for {
			lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: ttl})
			if err == nil {
				assert.NoError(t, lease.Release(t.Context()))
				return
			}
			select {
			case <-replaced:
				pause(20 * time.Millisecond)
			case <-time.After(300 * time.Millisecond):
			}
		}
	})

	cluster.AwaitOwner(key, old)
	replacedAt := time.Now()
	close(replaced)
	callers.Wait()
	require.Less(t, time.Since(replacedAt), 2*time.Second)
	require.Eventually(t, func() bool {
		return len(guardtest.Of[lock.BackendRecovered](seen)) == len(guardtest.Of[lock.BackendFailed](seen))
	}, patience, 10*time.Millisecond)
}

// This is TestSentinelGracePeriodSurvivesAFailover for a slot that moves to another master.
func TestClusterGracePeriodFollowsTheSlot(t *testing.T) {
	t.Parallel()
	const ttl = 10 * time.Second
	for name, move := range map[string]func(*redistest.Cluster, string, *redistest.Server){
		"migrated": func(c *redistest.Cluster, key string, from *redistest.Server) {
			c.Migrate(key, c.Masters()[1])
		},
		"failed over": func(c *redistest.Cluster, key string, from *redistest.Server) {
			c.Failover(from)
			c.AwaitOwner(key, from)
		},
	} {
		t.Run(name, func(t *testing.T) {
			cluster := redistest.StartCluster(t)
			pods := clusterPods(t, cluster, 2)
			from := cluster.Masters()[0]
			key := cluster.Key(from, "k")
			older := acquire(t, pods[0], key, lock.Options{TTL: ttl})
			release(t, acquire(t, pods[1], cluster.Key(from, "other"), lock.Options{TTL: ttl}))
			requireReplicated(t, from)

			from.Restart()
			require.Eventually(t, func() bool { // a restarted node rejects commands at first
				return from.Client().Del(t.Context(), cluster.Key(from, "nothing")).Err() == nil
			}, patience, time.Millisecond)
			other := cluster.Key(from, "other")
			require.Eventually(t, func() bool { // the process must detect the restart before the slot moves
				_, err := pods[1].Acquire(t.Context(), other, lock.Options{TTL: ttl})
				var unavailable *lock.UnavailableError
				return errors.As(err, &unavailable)
			}, patience, time.Millisecond)

			move(cluster, key, from)
			newer := acquireAfterRecovery(t, pods[1], key, ttl)
			require.Error(t, context.Cause(older.Context()), "the key was granted before the old lease ended")
			release(t, newer)
		})
	}
}

// Slots move between masters repeatedly while their keys are in use.
func TestClusterSlotMigrationsCauseNoErrors(t *testing.T) {
	t.Parallel()
	const ttl = time.Second
	cluster := redistest.StartCluster(t)
	keys := clusterKeys(cluster, "a")
	pods := clusterPods(t, cluster, 3)
	w := startLoad(t, ttl, keys, pods...)
	w.awaitServed()

	for i := range 12 {
		for _, to := range cluster.Masters() {
			if to != cluster.Owner(keys[i%len(keys)]) {
				cluster.Migrate(keys[i%len(keys)], to)
				break
			}
		}
		w.awaitServed()
	}

	w.end(nil)
	for key, all := range w.leases {
		for _, held := range all {
			require.NoError(t, held.lost, key)
			require.NoError(t, held.released, key)
		}
	}
	require.NoError(t, errors.Join(w.down...))
}

// During a migration, neither master serves the keys of the slot. An acquire waits until
// its call times out, and the holder keeps its lease.
func TestClusterUnfinishedMigrationFailsAcquiresButKeepsLeases(t *testing.T) {
	t.Parallel()
	const ttl = 5 * time.Second
	cluster := redistest.StartCluster(t)
	pods := clusterPods(t, cluster, 2)
	masters := cluster.Masters()
	key := cluster.Key(masters[0], "k")
	lease := acquire(t, pods[0], key, lock.Options{TTL: ttl})

	finish := cluster.BeginMigration(key, masters[1])
	watch := testkit.StartStopwatch()
	_, err := pods[1].Acquire(t.Context(), key, lock.Options{Wait: patience})
	requireUnavailable(t, err, watch.Stop())
	require.Regexp(t, "TRYAGAIN|ASK ", err.Error()) // ASK on Redis 6.2
	pause(ttl / 3)
	require.NoError(t, lease.Context().Err())

	waiter := acquireKeyLater(t.Context(), pods[1], key, lock.Options{Wait: patience})
	finish()
	pause(ttl)
	require.NoError(t, lease.Context().Err())

	release(t, lease)
	next := requireGranted(t, waiter, soon)
	require.Greater(t, next.Fence(), lease.Fence())
	release(t, next)
}

func TestClusterPauseDoesNotEndTheWaitForAMigration(t *testing.T) {
	t.Parallel()
	if testkit.Isolate(t) {
		return
	}

	cluster := redistest.StartCluster(t)
	l := open(t, cluster.Client(), redislock.WithTimeout(2*time.Second)) // waits 2.8 s for a migration
	from, to := cluster.Masters()[0], cluster.Masters()[1]
	key := cluster.Key(from, "k")
	release(t, acquire(t, l, key, lock.Options{}))

	finish := cluster.BeginMigration(key, to)
	waiter := acquireKeyLater(t.Context(), l, key, lock.Options{Wait: patience})
	admin, redirected := from.Client(), regexp.MustCompile(`errorstat_(ASK|TRYAGAIN):count=([2-9]|\d\d)`) // at least twice
	eventually(t, func() bool { return redirected.MatchString(admin.Info(t.Context(), "errorstats").Val()) })

	suspendProcess(t, 3*time.Second)
	finish()
	release(t, requireGranted(t, waiter, soon))
}

// Calls for the keys of a silent master see an outage, as on a single server. Calls for
// other keys are not delayed.
func TestClusterSilentMasterAffectsOnlyItsKeys(t *testing.T) {
	t.Parallel()
	const ttl = 30 * time.Second
	cluster := redistest.StartCluster(t)
	proxies := proxiesOf(t, cluster.Addrs()...)
	seen := new(guardtest.Events)
	l := open(t, cluster.Client(func(o *redis.ClusterOptions) {
		o.Dialer = proxies.dial
		o.PoolSize = 4
	}), redislock.WithObserver(seen.Observe), defaultTimeout)
	peer := open(t, cluster.Client(), defaultTimeout)

	silent, healthy := cluster.Masters()[0], cluster.Masters()[1]
	theirs := acquire(t, peer, cluster.Key(silent, "theirs"), lock.Options{TTL: ttl})
	held := acquire(t, l, cluster.Key(healthy, "held"), lock.Options{TTL: time.Second})
	waiter := acquireKeyLater(t.Context(), l, theirs.Key(), lock.Options{TTL: ttl, Wait: time.Minute})
	awaitKeyQueued(t, silent, theirs.Key(), 1)

	proxies[silent.Addr()].BlackHole(true)
	cut := time.Now()

	keys := make([]string, 50)
	for i := range keys {
		keys[i] = cluster.Key(silent, fmt.Sprint("silent", i, "-"))
	}
	var callers sync.WaitGroup
	for range 2 {
		for _, key := range keys {
			callers.Go(func() {
				watch := testkit.StartStopwatch()
				_, err := l.Acquire(t.Context(), key, lock.Options{Wait: patience})
				if assert.ErrorIs(t, err, lock.ErrUnavailable) {
					assert.Less(t, watch.Stop(), 1500*time.Millisecond)
				}
			})
		}
	}

	slowest, n := time.Duration(0), 0
	for ; time.Since(cut) < 2*time.Second; n++ {
		key := cluster.Key(healthy, fmt.Sprint("healthy", n, "-"))
		start := time.Now()
		release(t, acquire(t, l, key, lock.Options{}))
		slowest = max(slowest, time.Since(start))
	}
	t.Logf("%d leases on another master, the slowest in %v", n, slowest)
	require.Less(t, slowest, 500*time.Millisecond)

	callers.Wait()
	g := <-waiter
	require.ErrorIs(t, g.err, lock.ErrUnavailable)
	require.Less(t, g.at.Sub(cut), 4*time.Second)
	require.NoError(t, held.Context().Err())
	release(t, held)

	failed := guardtest.Of[lock.BackendFailed](seen)
	require.Len(t, failed, 1)
	require.ErrorContains(t, failed[0].Err, silent.Addr())

	proxies[silent.Addr()].BlackHole(false)
	release(t, acquireAfterRecovery(t, l, keys[0], ttl))
	release(t, theirs)
}

func TestClusterSilentMastersDoNotDelayAWaiterOnAnother(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	proxies := proxiesOf(t, cluster.Addrs()...)
	l := open(t, cluster.Client(func(o *redis.ClusterOptions) { o.Dialer = proxies.dial }), defaultTimeout)
	peer := open(t, cluster.Client(), defaultTimeout)

	healthy := cluster.Masters()[0]
	key := cluster.Key(healthy, "k")
	theirs := acquire(t, peer, key, lock.Options{TTL: longTTL})
	waiter := acquireKeyLater(t.Context(), l, key, lock.Options{TTL: longTTL, Wait: time.Minute})
	awaitKeyQueued(t, healthy, key, 1)

	for addr, proxy := range proxies {
		if addr != healthy.Addr() {
			proxy.BlackHole(true)
		}
	}
	release(t, theirs)
	release(t, requireGranted(t, waiter, soon))
}

// If a key belongs to another node, the error recommends a Cluster client.
func TestSingleClientOnAClusterGetsAClearError(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	here, there := cluster.Masters()[0], cluster.Masters()[1]
	l := open(t, dial(t, here.Addr()), defaultTimeout)
	release(t, acquire(t, l, cluster.Key(here, "k"), lock.Options{}))
	err := requireAcquireFails(t, l, cluster.Key(there, "k"), lock.Options{Wait: patience})
	require.ErrorContains(t, err, "redis.NewClusterClient")
}

// An acquire and its release are two commands to the master that owns the key. All Redis
// keys of one lock are in the same slot.
func TestClusterLockTakesTwoCommandsAndOneSlot(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	l, peer := open(t, cluster.Client()), open(t, cluster.Client())

	monitors := make(map[*redistest.Server]*redistest.Monitor)
	var keys []string
	for _, master := range cluster.Masters() {
		key := cluster.Key(master, "user 1:")
		release(t, acquire(t, l, key, lock.Options{})) // sends the scripts
		keys = append(keys, key)
		monitors[master] = master.Monitor(t)
	}

	const pairs = 5
	for _, key := range keys {
		for range pairs {
			release(t, acquire(t, l, key, lock.Options{}))
		}
	}
	for _, monitor := range monitors {
		calls := monitor.Stop().TopLevel()
		require.Len(t, calls.Named("evalsha"), 2*pairs)
		require.Empty(t, calls.Named("eval"))
	}

	// Repeat with a waiter and an interrupt, which create more Redis keys.
	for _, key := range keys {
		lease := acquire(t, peer, key, lock.Options{})
		waiter := acquireKeyLater(t.Context(), l, key, lock.Options{Wait: patience})
		awaitKeyQueued(t, cluster.Owner(key), key, 1)
		found, err := l.Interrupt(t.Context(), key)
		require.NoError(t, err)
		require.True(t, found)

		slot := cluster.Client().ClusterKeySlot(t.Context(), lockKey(key)).Val()
		names, err := cluster.Owner(key).Client().ClusterGetKeysInSlot(t.Context(), int(slot), 100).Result()
		require.NoError(t, err)
		require.Len(t, names, 5, "lock, fence, queue, entries, interrupt: %v", names)

		release(t, lease)
		release(t, requireGranted(t, waiter, soon))
	}
}

// The Locker has not loaded the slot map yet.
func TestClusterOutageAtStartupIsDetected(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	proxied := proxiesOf(t, cluster.Addrs()...)
	proxied.blackHole(true)
	seen := new(guardtest.Events)
	l := open(t, cluster.Client(func(o *redis.ClusterOptions) { o.Dialer = proxied.dial }), redislock.WithObserver(seen.Observe), defaultTimeout)
	requireOutage(t, l)
	proxied.blackHole(false)
	guardtest.Await[lock.BackendRecovered](t, seen)
	release(t, acquire(t, l, "key", lock.Options{}))
	assert.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)
}

func TestClusterStoresSurviveMigrationAndFailover(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	l := open(t, cluster.Client(), defaultTimeout)
	s, key, to := l.Reservations(), cluster.Key(cluster.Masters()[0], "key"), cluster.Masters()[1]
	id := records.ID{Key: key, Name: "name"}
	write(t, l.Records(), id, "data")
	recordExists := func() bool {
		r, err := l.Records().Get(t.Context(), id)
		return err == nil && r != nil && r.Data == "data"
	}
	first, second := reservationOf(10, manyTokens), reservationOf(20, manyTokens)
	reserve(t, s, key, first)
	reserve(t, s, key, second)

	cluster.Migrate("reqlock:{"+key+"}", to)
	eventually(t, recordExists)
	eventually(t, func() bool { return s.Settle(t.Context(), key, first.ID, 5) == nil })
	requireSpent(t, s, key, 25, 1)

	cluster.Failover(to)
	eventually(t, func() bool {
		// A settlement that times out during the failover is completed in the background.
		err := s.Settle(t.Context(), key, second.ID, 6)
		return err == nil || errors.Is(err, reservations.ErrLapsed)
	})
	requireSpent(t, s, key, 11, 0)
	eventually(t, recordExists)
}

// The application's NewClient function creates the client of each node, including its hooks.
func TestClusterLockerUsesTheNewClientOption(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	var commands atomic.Int64
	l := open(t, cluster.Client(func(o *redis.ClusterOptions) {
		o.NewClient = func(o *redis.Options) *redis.Client {
			client := redis.NewClient(o)
			client.AddHook(beforeCommand(func(redis.Cmder) { commands.Add(1) }))
			return client
		}
	}), redislock.WithPrefix("app:"))

	release(t, acquire(t, l, "warm", lock.Options{}))
	before := commands.Load()
	release(t, acquire(t, l, "warm", lock.Options{}))
	require.GreaterOrEqual(t, commands.Load()-before, int64(2))
}

// suspendProcess stops this process for d, as a CPU limit does. The test must be isolated.
func suspendProcess(t *testing.T, d time.Duration) {
	script := fmt.Sprintf("kill -STOP $PPID; sleep %g; kill -CONT $PPID", d.Seconds())
	assert.NoError(t, exec.Command("sh", "-c", script).Run())
}
