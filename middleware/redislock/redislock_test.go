package redislock_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/inspecttest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/locktest"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestConformance(t *testing.T) {
	guardtest.ConformanceInBubbles(t, bubble.Test, func(t *testing.T) locktest.Fixture {
		store := bubble.NewStore(t, bubble.Single)
		link, peerLink := store.NewLink(), store.NewLink()
		// Redis orders waiters by their arrival times, which are equal without latency.
		if !strings.Contains(t.Name(), "concurrent_calls_of_Release") { // they wait for a mutex, which stops the clock
			link.Delay(latency, latency)
			peerLink.Delay(latency, latency)
		}

		return locktest.Fixture{
			Locker: open(t, link.Client(), defaultTimeout),
			Peer:   open(t, peerLink.Client(), defaultTimeout),
			Lose:   func(key string) { store.Servers[0].Del(lockKey(key)) },
			Break:  link.Silence,
			Heal:   link.Resume,
		}
	}, "thousands of keys can be held concurrently") // takes seconds on miniredis
}

func TestProtocol(t *testing.T) {
	t.Parallel()
	guardtest.Protocol(t, onRedis(t, 0))
}

// realServerTTL is the shortest TTL of the conformance suite on real servers. A busy machine can
// stall for longer than the suite's own TTL, and the Locker must then refuse the late grant.
const realServerTTL = 1500 * time.Millisecond

// onRedis starts a server, and returns the function that opens a Fixture on it. Only the Fixture's
// Locker has opts. A poolSize of 0 selects the default.
func onRedis(t *testing.T, poolSize int, opts ...redislock.Option) func(*testing.T) locktest.Fixture {
	shared := redistest.Start(t)
	return func(t *testing.T) locktest.Fixture {
		server := shared
		if guardtest.BreaksBackend(t) { // awaitWarm counts the commands of the whole server
			server = redistest.Start(t)
		}

		proxy, prefix := redistest.NewProxy(t, server.Addr()), rand.Text()
		l := open(t, dialPool(t, proxy.Addr(), poolSize), append(slices.Clip(opts), redislock.WithPrefix(prefix), conformanceTimeout(t))...)
		if guardtest.BreaksBackend(t) { // Otherwise Heal can cut a background dial, which starts another outage.
			release(t, acquire(t, l, "warm", lock.Options{}))
			awaitWarm(t, 1, server)
		}

		return locktest.Fixture{
			Locker: l,
			Peer:   open(t, server.Client(), redislock.WithPrefix(prefix)),
			MinTTL: realServerTTL,
			Lose: func(key string) {
				require.NoError(t, server.Client().Del(t.Context(), prefix+"{"+key+"}:lock").Err())
			},
			Break: func() { proxy.BlackHole(true) },
			Heal:  func() { proxy.BlackHole(false) },
		}
	}
}

func conformanceTimeout(t *testing.T) redislock.Option {
	if guardtest.BreaksBackend(t) {
		return defaultTimeout
	}
	return longTimeout
}

func TestInspector(t *testing.T) {
	t.Parallel()
	client := redistest.Start(t).Client()
	inspecttest.Run(t, open(t, client), open(t, client))
}

func TestNewReportsEveryProblem(t *testing.T) {
	t.Parallel()
	_, err := redislock.New(nil, redislock.WithPrefix(""), nil, redislock.WithObserver(nil), redislock.WithHandoff(0))
	require.Error(t, err)
	for _, problem := range []string{"client of type <nil>", "empty prefix", "option 2 of 4 is nil", "nil observer", "0 callers"} {
		assert.ErrorContains(t, err, problem)
	}

	_, err = redislock.New((*redis.Client)(nil), redislock.WithPrefix("a{b}"), redislock.WithHandoff(65), redislock.WithTimeout(0))
	assert.ErrorContains(t, err, "WithTimeout: 0s")
	assert.ErrorContains(t, err, "client is nil")
	assert.ErrorContains(t, err, "brace")
	assert.ErrorContains(t, err, "65 callers")

	_, err = redislock.New((*redis.ClusterClient)(nil))
	assert.ErrorContains(t, err, "client is nil")

	_, err = redislock.New(nil, redislock.WithRestartGrace(-time.Second))
	assert.ErrorContains(t, err, "WithRestartGrace: -1s: must not be negative")

	cluster := redis.NewClusterClient(new(redis.ClusterOptions))
	defer cluster.Close()
	_, err = redislock.New(cluster, redislock.WithSingleShard())
	assert.ErrorContains(t, err, "WithSingleShard: a Cluster")

	ring := redis.NewRing(&redis.RingOptions{})
	defer ring.Close()
	_, err = redislock.New(ring)
	assert.ErrorContains(t, err, "*redis.Ring")

	_, err = redislock.New(struct{ redis.UniversalClient }{ring})
	assert.ErrorContains(t, err, "struct { redis.UniversalClient }")
}

func TestNewQuorumReportsEveryProblem(t *testing.T) {
	t.Parallel()
	one := dial(t, "127.0.0.1:1")
	cluster := redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{"127.0.0.1:1"}})
	defer cluster.Close()

	_, err := redislock.NewQuorum([]redis.UniversalClient{one, dial(t, "127.0.0.1:1"), nil, (*redis.Client)(nil), cluster}, nil)
	for _, problem := range []string{
		"client 2 of 5 leads to the same server as another: 127.0.0.1:1", "client 3 of 5 is of type <nil>", "client 4 of 5 is nil",
		"client 5 of 5 is of type *redis.ClusterClient", "option 1 of 1 is nil",
	} {
		assert.ErrorContains(t, err, problem)
	}

	_, err = redislock.NewQuorum([]redis.UniversalClient{one}, redislock.WithSingleShard())
	assert.ErrorContains(t, err, "quorum of 1 clients: must be three or more")
	assert.ErrorContains(t, err, "WithSingleShard: not supported on a quorum")
}

func TestRedisKeysHaveThePrefixOneHashTagAndATTL(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	ctx := t.Context()

	for _, prefix := range []string{"reqlock:", "shop/"} {
		l := open(t, server.Client(), redislock.WithPrefix(prefix))
		keys := []string{"u1:s1", "a{b}c", "a%7Bb%7Dc", "100%", "}", "line\nbreak", "\xff\xfe", strings.Repeat("k", 128), strings.Repeat("k", 129), strings.Repeat("k", 1<<17)}
		require.NoError(t, server.Client().FlushAll(ctx).Err())

		var leases []lock.Lease
		for _, key := range keys {
			leases = append(leases, acquire(t, l, key, lock.Options{}))
		}

		names := server.Keys("*")
		require.Len(t, names, 2*len(keys), "a lock and a fence for each")
		for _, name := range names {
			assert.True(t, strings.HasPrefix(name, prefix), name)
			tag := strings.TrimPrefix(name, prefix)
			assert.Equal(t, 1, strings.Count(tag, "{"), name)
			assert.Equal(t, 1, strings.Count(tag, "}"), name)
			assert.Greater(t, strings.Index(tag, "}"), 1, name)
			assert.Less(t, len(tag), 200)
			assert.Greater(t, server.Client().PTTL(ctx, name).Val(), time.Second, name)
		}

		for _, lease := range leases {
			require.NoError(t, lease.Release(ctx))
		}
		require.Empty(t, server.Keys("*:lock"))
	}
}

func TestCloseEndsLeasesAndWaitersButKeepsLocks(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		seen := new(guardtest.Events)
		l := f.open(redislock.WithObserver(seen.Observe))
		lease := acquire(t, l, "held", lock.Options{})
		acquire(t, f.peer(), "theirs", lock.Options{})
		var waiters []<-chan grant
		for _, key := range []string{"held", "theirs", "theirs"} {
			waiters = append(waiters, acquireKeyLater(t.Context(), l, key, lock.Options{Wait: time.Minute}))
		}
		settle()

		start := time.Now()
		require.NoError(t, l.Close())
		require.NoError(t, l.Close())
		for _, waiter := range waiters {
			require.ErrorIs(t, (<-waiter).err, lock.ErrUnavailable)
		}
		assertElapsed(t, 0, start)

		require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrLost)
		require.ErrorIs(t, lease.Release(t.Context()), lock.ErrLost)
		requireFailNow(t, lockCalls(t, l))
		requireFailNow(t, storeCalls(t, l))
		require.Empty(t, guardtest.Of[lock.BackendFailed](seen), "a closed Locker is not an outage")
		require.True(t, f.locked("held"), "the lock must remain, because its holder may still be working")
	})
}

// Close returns quickly even if many clean-ups are pending on a slow link.
func TestCloseDoesNotWaitForAllCleanup(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		leases := make([]lock.Lease, 100)
		for i := range leases {
			leases[i] = acquire(t, l, fmt.Sprint("key", i), lock.Options{TTL: longTTL})
		}

		f.disconnect()
		for _, lease := range leases {
			require.ErrorIs(t, lease.Release(t.Context()), lock.ErrUnavailable)
		}

		f.heal()
		f.delay(100 * time.Millisecond)
		eventually(t, func() bool { return len(f.keys("*:lock")) < 100 })

		start := time.Now()
		require.NoError(t, l.Close())
		assert.Less(t, time.Since(start), time.Second)
	})
}

func TestCloseUnderTrafficReportsNoOutage(t *testing.T) {
	server := redistest.Start(t)
	for range repeats(10) {
		seen := new(guardtest.Events)
		l := open(t, server.Client(), redislock.WithObserver(seen.Observe))

		var all sync.WaitGroup
		var pairs atomic.Int32
		for i := range 20 {
			all.Go(func() {
				for {
					lease, err := l.Acquire(t.Context(), fmt.Sprint("key", i%10), lock.Options{Wait: time.Minute})
					if err != nil {
						assert.ErrorIs(t, err, lock.ErrUnavailable)
						return
					}
					_ = lease.Release(t.Context())
					pairs.Add(1)
				}
			})
		}
		require.Eventually(t, func() bool { return pairs.Load() > 100 }, patience, time.Millisecond)

		require.NoError(t, l.Close())
		all.Wait()
		require.Empty(t, guardtest.Of[lock.BackendFailed](seen))
		require.NoError(t, server.Client().FlushAll(t.Context()).Err())
	}
}

func TestDefaultObserverLogsAnOutageOnce(t *testing.T) {
	var log syncBuffer
	before := slog.Default()
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	defer slog.SetDefault(before)
	client := newClient(t, &redis.Options{Addr: "127.0.0.1:1"})
	l, err := redislock.New(client)
	require.NoError(t, err)
	defer l.Close()

	for range 20 {
		_, err := l.Acquire(t.Context(), "key", lock.Options{})
		require.ErrorIs(t, err, lock.ErrUnavailable)
	}

	eventually(t, func() bool { return log.String() != "" }) // A background dial can be the first to fail.
	require.Equal(t, 1, strings.Count(log.String(), "\n"), log.String())
	require.Contains(t, log.String(), "level=WARN")
}

func TestPanickingObserverDoesNotBreakTheLocker(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		seen := make(chan lock.Event, 10)
		l := f.open(redislock.WithObserver(func(_ context.Context, e lock.Event) {
			seen <- e
			panic("observer")
		}))
		held := acquire(t, l, "held", lock.Options{TTL: time.Second})

		f.disconnect()
		requireAcquireFails(t, l, "key", lock.Options{Wait: time.Second})
		require.IsType(t, lock.BackendFailed{}, <-seen)
		require.IsType(t, lock.Lost{}, <-seen) // in the background

		f.heal()
		require.ErrorIs(t, held.Release(t.Context()), lock.ErrLost)
		requireRecovered(t, l, "key")
	})
}
