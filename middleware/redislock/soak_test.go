//go:build soak

package redislock_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// A million keys that are used once leave nothing in the process, and nothing in Redis
// after their TTLs.
//
// A tenth of the keys goes through the Locker, in less than the minute for which Redis
// keeps a fence. Under the race detector, all keys would take so long that the first would
// expire before the last was used. The test therefore records the Locker's commands, and
// replays them for the remaining keys.
func TestMillionOneOffKeys(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}

	const (
		all     = 1_000_000
		locked  = all / 10
		ttl     = 2 * time.Second
		expired = ttl + time.Minute + 30*time.Second // Redis removes expired keys with a delay
	)

	server := redistest.Start(t)
	l := open(t, server.Client(), defaultTimeout)

	monitor := server.Monitor(t)
	for range 2 { // the first round sends the source of the scripts
		release(t, acquire(t, l, "recorded", lock.Options{TTL: ttl}))
	}
	commands := monitor.Stop().TopLevel().Named("evalsha")
	require.Len(t, commands, 2, "acquire and release")

	useOnce(t, l, locked/10, ttl)
	before := measureFootprint()
	start := time.Now()
	useOnce(t, l, locked, ttl)
	took := time.Since(start)
	t.Logf("%d keys in %v", locked, took)
	require.Less(t, took, time.Minute)
	measureFootprint().requireFlat(t, before, 1<<20) // ten bytes a key

	start = time.Now()
	const batch = 1000
	for first := locked; first < all; first += batch {
		replies, err := server.Client().Pipelined(t.Context(), func(p redis.Pipeliner) error {
			for i := range batch {
				for _, c := range commands {
					p.Do(t.Context(), renamed(c, fmt.Sprint("key", first+i))...)
				}
			}
			return nil
		})
		require.NoError(t, err)

		for i := 0; i < len(replies); i += 2 {
			fence, _ := replies[i].(*redis.Cmd).Int64()
			released, _ := replies[i+1].(*redis.Cmd).Int64()
			if fence <= 0 || released != 1 {
				require.Fail(t, "unexpected replies", replies[i:i+2])
			}
		}
	}
	t.Logf("%d keys in %v", all-locked, time.Since(start))

	var keys, expire int
	space, err := server.Client().InfoMap(t.Context(), "keyspace").Result()
	require.NoError(t, err)
	_, err = fmt.Sscanf(space["Keyspace"]["db0"], "keys=%d,expires=%d", &keys, &expire)
	require.NoError(t, err)
	require.Greater(t, keys, all/2)
	require.Equal(t, keys, expire, "keys that never expire")
	require.Empty(t, server.Keys("*}:[^f]*"), "keys other than fences remain")

	start = time.Now()
	require.Eventually(t, func() bool {
		n, err := server.Client().DBSize(t.Context()).Result()
		return err == nil && n == 0
	}, expired, 100*time.Millisecond)
	t.Logf("%d keys gone in %v", keys, time.Since(start))
}

// The waiters use the default TTL and wait for another process.
func TestTwoHundredIdleWaitersSendFewCommands(t *testing.T) {
	const n, idle = 200, time.Minute
	server := redistest.Start(t)
	holder, waiter := open(t, server.Client()), startPod(t, server, lock.DefaultTTL)

	var leases []lock.Lease
	var responses []<-chan response
	for i := range n {
		key := fmt.Sprint("key", i)
		leases = append(leases, acquire(t, holder, key, lock.Options{}))
		responses = append(responses, waiter.request(key, 0))
	}
	require.Eventually(t, func() bool { return len(server.Keys("*:queue")) == n }, patience, 10*time.Millisecond)

	scripts := func() int64 { return server.Commands("evalsha")["evalsha"] }
	before, ran := waiter.cpu(), scripts()
	pause(idle)
	used := waiter.cpu() - before
	t.Logf("%.2f %% of a core", 100*used.Seconds()/idle.Seconds())
	// Each waiter repeats its acquire, and each lease is renewed, about three times per TTL.
	require.Less(t, scripts()-ran, int64(2*n*idle/(lock.DefaultTTL/4)))

	for i := range n {
		release(t, leases[i])
		(<-responses[i]).assertServed(t)
	}
}

// renamed returns a recorded command for another key.
func renamed(c redistest.Call, key string) []any {
	args := make([]any, len(c.Args))
	for i, arg := range c.Args {
		args[i] = strings.ReplaceAll(arg, "{recorded}", "{"+key+"}")
	}
	return args
}

// Up to two of five masters at once restart, lose their connections or stop replying.
// Leases must not overlap, fences must rise, and no call may fail.
func TestQuorumSurvivesRepeatedMinorityFailures(t *testing.T) {
	const ttl = 2 * time.Second
	servers := redistest.StartMasters(t, 5)
	proxies, addrs := quorumProxies(t, servers)
	pods := []*redislock.Locker{openQuorum(t, addrs, defaultTimeout), openQuorum(t, addrs, defaultTimeout), openQuorum(t, addrs, defaultTimeout)}
	w := startLoad(t, ttl, []string{"a", "b"}, pods...)
	w.awaitServed()

	for minute, round := time.Now(), 0; time.Since(minute) < time.Minute; round++ {
		i, j := round%5, (round+2)%5
		switch round % 4 {
		case 0:
			proxies[i].BlackHole(true)
			proxies[j].DropReplies(true)
		case 1:
			proxies[i].Delay(20 * time.Millisecond)
			proxies[j].CutAll()
		case 2:
			servers[i].Restart()
		case 3:
			proxies[i].Refuse(true)
			proxies[j].CutAll()
		}

		pause(500 * time.Millisecond)
		for _, proxy := range proxies {
			proxy.BlackHole(false)
			proxy.DropReplies(false)
			proxy.Delay(0)
			proxy.Refuse(false)
		}

		pause(2 * ttl) // a restarted master votes again after this time
		w.awaitServed()
	}

	w.end(nil)
	require.NoError(t, errors.Join(w.down...))
}

// The Locker eventually closes its connections to a replaced master. That must not block
// the detection of the next failover.
func TestClusterDetectsAFailoverAfterClosingAnOldMaster(t *testing.T) {
	const ttl = 2 * time.Second
	cluster := redistest.StartCluster(t)
	l, peer := open(t, cluster.Client(), defaultTimeout), open(t, cluster.Client(), defaultTimeout)
	for round := range 2 {
		old := cluster.Masters()[round]
		key := cluster.Key(old, "k")
		lease := acquire(t, peer, key, lock.Options{TTL: ttl})
		waiter := acquireKeyLater(t.Context(), l, key, lock.Options{TTL: ttl, Wait: patience})
		awaitKeyQueued(t, old, key, 1) // l is now subscribed on this master

		release(t, lease)
		release(t, requireGranted(t, waiter, soon))
		requireReplicated(t, old)

		old.Kill()
		cluster.AwaitOwner(key, old)
		release(t, acquireAfterRecovery(t, l, key, ttl))
		if round == 0 {
			pause(80 * time.Second) // the master's retention of one minute, plus the next refresh
		}
	}
}

// useOnce acquires and releases keys, each of them once.
func useOnce(t *testing.T, l lock.Locker, keys int, ttl time.Duration) {
	t.Helper()
	each(t, keys, func(i int) {
		lease, err := l.Acquire(t.Context(), fmt.Sprint("key", i), lock.Options{TTL: ttl, Wait: patience})
		if assert.NoError(t, err) {
			assert.NoError(t, lease.Release(t.Context()))
		}
	})
	require.False(t, t.Failed())
}

// holders records the holder of each key. A lease whose context has ended does not count.
type holders struct {
	mu     sync.Mutex
	now    map[string]lock.Lease
	fences map[string]uint64
	served int
}

func (h *holders) enter(t *testing.T, s lock.Lease) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if s.Context().Err() != nil {
		return
	}
	if other := h.now[s.Key()]; other != nil && other.Context().Err() == nil {
		assert.Fail(t, "a key has two holders", "%s: fences %d and %d", s.Key(), other.Fence(), s.Fence())
	}
	assert.Greater(t, s.Fence(), h.fences[s.Key()])
	h.now[s.Key()], h.fences[s.Key()] = s, s.Fence()
	h.served++
}

func (h *holders) leave(s lock.Lease) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.now[s.Key()] == s {
		delete(h.now, s.Key())
	}
}

// Callers in three processes acquire, release and cancel at random while Redis fails
// repeatedly. They share round trips. A key must never have two holders, fences must rise,
// and no locks or queue entries may remain.
func TestStorm(t *testing.T) {
	const duration = 8 * time.Second
	for _, f := range []failure{{"no failure", nil, nil}, cut, subscriptionsKilled, noReplies, stopped, flushed} {
		t.Run(f.name, func(t *testing.T) {
			b := startBackend(t)
			var locks []*redislock.Locker
			for i, poolSize := range []int{1, 2, 20} {
				locks = append(locks, open(t, dialPool(t, b.proxy.Addr(), poolSize), redislock.WithHandoff([]int{16, 1, 16}[i]), defaultTimeout))
			}
			b.proxy.Delay(2 * time.Millisecond)

			ctx, stop := context.WithTimeout(t.Context(), duration)
			defer stop()
			h := &holders{now: make(map[string]lock.Lease), fences: make(map[string]uint64)}
			var all sync.WaitGroup
			for i := range 90 {
				all.Go(func() {
					for ctx.Err() == nil {
						h.runCaller(t, locks[i%len(locks)], i)
					}
				})
			}

			for f.begin != nil && ctx.Err() == nil {
				f.begin(t, b)
				if f.over != nil {
					pause(rand.N(700 * time.Millisecond))
					f.over(t, b)
				}
				pause(rand.N(300 * time.Millisecond))
			}
			all.Wait()

			t.Logf("%d served", h.served)
			require.NotZero(t, h.served)
			require.EventuallyWithT(t, func(c *assert.CollectT) { // calls that got no reply are cleaned up
				assert.Empty(c, b.Keys("*}:[^ft]*")) // all keys except fences and tombstones
			}, 2*patience, 50*time.Millisecond)
		})
	}
}

// runCaller makes one waiting or non-waiting call, which may be cancelled at any moment.
func (h *holders) runCaller(t *testing.T, l lock.Locker, caller int) {
	key := fmt.Sprint("key", rand.N(6))
	if rand.N(4) == 0 {
		key = fmt.Sprint("own", caller)
	}

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if rand.N(4) == 0 {
		defer time.AfterFunc(rand.N(200*time.Millisecond), cancel).Stop()
	}

	wait := time.Duration(rand.N(5)) * 150 * time.Millisecond
	start := time.Now()
	lease, err := l.Acquire(ctx, key, lock.Options{TTL: 2 * time.Second, Wait: wait})
	assert.Less(t, time.Since(start), wait+3*time.Second)
	if err != nil {
		return
	}

	h.enter(t, lease)
	select {
	case <-time.After(rand.N(10 * time.Millisecond)):
	case <-lease.Context().Done():
	}
	h.leave(lease)
	_ = lease.Release(ctx)
}

// Three processes contend for one key for a minute. A round trip takes half of the TTL,
// connections are cut several times a second, and grant messages take longer than the TTL.
// The processes must keep making progress, and no two leases may overlap.
func TestExclusionHoldsOnSlowUnreliableLinks(t *testing.T) {
	const ttl = 120 * time.Millisecond
	server := redistest.Start(t)
	minute, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()

	var mu sync.Mutex
	var leases []leaseLog
	var all sync.WaitGroup
	for range 3 {
		proxy := redistest.NewProxy(t, server.Addr())
		l := open(t, dial(t, proxy.Addr()), defaultTimeout)
		proxy.Delay(30 * time.Millisecond)
		proxy.Late("inbox:", 200*time.Millisecond)

		all.Go(func() {
			for minute.Err() == nil {
				pause(time.Duration(200+rand.IntN(300)) * time.Millisecond)
				proxy.CutAll()
			}
		})

		for range 3 {
			all.Go(func() {
				for minute.Err() == nil {
					lease, err := l.Acquire(minute, "key", lock.Options{TTL: ttl, Wait: 10 * time.Second})
					if err != nil {
						if minute.Err() == nil {
							assert.ErrorIs(t, err, lock.ErrUnavailable)
						}
						continue
					}

					held := leaseLog{fence: lease.Fence(), start: time.Now()}
					work := time.NewTimer(rand.N(2 * ttl))
					select {
					case <-work.C:
					case <-lease.Context().Done():
					}

					held.end = time.Now()
					mu.Lock()
					leases = append(leases, held)
					mu.Unlock()
					_ = lease.Release(minute)
				}
			})
		}
	}
	all.Wait()

	t.Logf("%d leases", len(leases))
	// Most acquires fail, because the handshake of a new connection takes longer than the TTL.
	require.Greater(t, len(leases), 15)

	slices.SortFunc(leases, func(a, b leaseLog) int { return a.start.Compare(b.start) })
	// A busy machine can take this long to wake a holder whose lease has ended.
	const wakeDelay = ttl / 4
	for i := range leases[1:] {
		a, b := leases[i], leases[i+1]
		require.Greater(t, b.fence, a.fence, "fences rise in the order of starts")
		require.Less(t, a.end.Sub(b.start), wakeDelay, "%+v and %+v overlap", a, b)
		require.Less(t, b.start.Sub(a.end), 10*time.Second, "no lease was granted for too long")
	}
}
