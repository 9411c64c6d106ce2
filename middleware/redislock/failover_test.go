//go:build full

package redislock_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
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

// A load simulates several processes, each with its own Locker. Their callers acquire keys
// and work, usually briefly and sometimes for longer than the TTL.
type load struct {
	t    testing.TB
	ttl  time.Duration
	keys []string
	stop context.CancelFunc
	all  sync.WaitGroup

	mu     sync.Mutex
	leases map[string][]*leaseLog // by key, in order of acquisition
	down   []error                // of the acquires that failed with ErrUnavailable
}

// A leaseLog records one lease as its holder saw it.
type leaseLog struct {
	fence      uint64
	start, end time.Time // end is zero while the lease is held
	lost       error     // cause of the cancellation, if the lease ended before the work
	released   error
}

func startLoad(t testing.TB, ttl time.Duration, keys []string, pods ...*redislock.Locker) *load {
	ctx, cancel := context.WithCancel(t.Context())
	ld := &load{t: t, ttl: ttl, keys: keys, stop: cancel, leases: make(map[string][]*leaseLog)}
	for _, pod := range pods {
		for _, key := range keys {
			for range 2 {
				ld.all.Go(func() { ld.call(ctx, pod, key) })
			}
		}
	}
	t.Cleanup(func() { cancel(); ld.all.Wait() })
	return ld
}

func (ld *load) call(ctx context.Context, pod *redislock.Locker, key string) {
	for ctx.Err() == nil {
		lease, err := pod.Acquire(ctx, key, lock.Options{TTL: ld.ttl, Wait: time.Minute})
		if err != nil {
			if ctx.Err() == nil {
				assert.ErrorIs(ld.t, err, lock.ErrUnavailable)
				ld.mu.Lock()
				ld.down = append(ld.down, err)
				ld.mu.Unlock()
				pause(10 * time.Millisecond)
			}
			continue
		}

		held := &leaseLog{fence: lease.Fence(), start: time.Now()}
		ld.mu.Lock()
		ld.leases[key] = append(ld.leases[key], held)
		ld.mu.Unlock()

		work := rand.N(10 * time.Millisecond)
		if rand.N(20) == 0 {
			work = rand.N(2 * ld.ttl)
		}
		timer := time.NewTimer(work)
		var lost error
		select {
		case <-timer.C:
		case <-lease.Context().Done():
			if ctx.Err() == nil {
				lost = context.Cause(lease.Context())
			}
		}
		timer.Stop()

		ld.mu.Lock()
		held.end, held.lost = time.Now(), lost
		ld.mu.Unlock()
		err = lease.Release(ctx)
		ld.mu.Lock()
		held.released = err
		ld.mu.Unlock()
	}
}

// awaitServed waits until each key has been acquired after now.
func (ld *load) awaitServed() {
	ld.t.Helper()
	since := time.Now()
	require.EventuallyWithT(ld.t, func(c *assert.CollectT) {
		ld.mu.Lock()
		defer ld.mu.Unlock()
		for _, key := range ld.keys {
			all := ld.leases[key]
			assert.True(c, len(all) > 0 && !all[len(all)-1].start.Before(since), "key %s was not acquired", key)
		}
	}, 2*ld.ttl+patience, time.Millisecond)
}

// requireRecovered requires that each pod can acquire a free key within a TTL and a second
// after since.
func (ld *load) requireRecovered(key string, since time.Time, pods ...*redislock.Locker) {
	ld.t.Helper()
	for _, pod := range pods {
		awaitAcquire(ld.t, pod, key, lock.Options{TTL: ld.ttl, Wait: ld.ttl}, time.Until(since.Add(ld.ttl+time.Second)))
	}
}

// end stops the load and checks the invariants that must hold under any failure: fences
// rise, a lease that ended early reports ErrLost, and no two leases of a key overlap. If
// allowOverlap is not nil, it reports whether an overlap is acceptable.
func (ld *load) end(allowOverlap func(older, newer *leaseLog) bool) {
	ld.t.Helper()
	ld.stop()
	ld.all.Wait()

	n := 0
	for key, all := range ld.leases {
		n += len(all)
		for _, held := range all {
			if held.lost != nil {
				assert.ErrorIs(ld.t, held.lost, lock.ErrLost, key)
			}
			if held.released != nil && !errors.Is(held.released, lock.ErrLost) {
				assert.ErrorIs(ld.t, held.released, lock.ErrUnavailable, key)
			}
		}

		slices.SortStableFunc(all, func(a, b *leaseLog) int { return a.start.Compare(b.start) })
		for i := range all[1:] {
			a, b := all[i], all[i+1]
			require.Greater(ld.t, b.fence, a.fence, "%s: fences rise", key)
			// A busy machine can take this long to wake a holder whose lease has ended.
			if b.start.Sub(a.end) < -ld.ttl/20 {
				require.True(ld.t, allowOverlap != nil && allowOverlap(a, b), "%s: two holders: %v, %v", key, a, b)
			}
		}
	}

	ld.t.Logf("%d leases, %d times unavailable", n, len(ld.down))
	require.NotZero(ld.t, n)
}

func (l *leaseLog) String() string {
	return fmt.Sprintf("fence %d from %s to %s, lost: %v, released: %v",
		l.fence, l.start.Format(time.StampMicro), l.end.Format(time.StampMicro), l.lost, l.released)
}

// A failoverSetup describes the keys and the replacement of the master that a test kills.
type failoverSetup struct {
	keys       []string // keys under load
	held, free string   // a key that is held throughout, and a key that is free
	replaced   func()   // waits until another master owns the keys
}

// killUnderLoad kills a master and later restarts it. It requires that each lease survives
// or is reported as lost, and that the keys can be acquired again within a TTL.
func killUnderLoad(t *testing.T, ttl time.Duration, master *redistest.Server, k failoverSetup, pods ...*redislock.Locker) {
	t.Helper()
	w := startLoad(t, ttl, k.keys, pods...)
	w.awaitServed()
	held := acquire(t, pods[0], k.held, lock.Options{TTL: ttl})
	requireReplicated(t, master)

	killed := time.Now()
	master.Kill()
	k.replaced()
	w.requireRecovered(k.free, time.Now(), pods...)
	w.awaitServed()

	master.Restart()
	pause(ttl / 2)
	w.awaitServed()

	w.end(lostInFailover(killed))
	require.NoError(t, held.Context().Err(), "a lease that was replicated outlives its master")
	release(t, held)
}

// requireReplicated waits until a replica has received all writes of master.
func requireReplicated(t *testing.T, master *redistest.Server) {
	t.Helper()
	// WAIT covers only the writes of its own connection.
	conn := master.Client().Conn()
	defer conn.Close()
	require.NoError(t, conn.Publish(t.Context(), "replicated", "").Err())
	n, err := conn.Wait(t.Context(), 1, patience).Result()
	require.NoError(t, err)
	require.Positive(t, n)
}

// acquireUnreplicated gets a lease that does not reach the replica, and then kills the master.
func acquireUnreplicated(t *testing.T, master, replica *redistest.Server, get func() lock.Lease) lock.Lease {
	t.Helper()
	replica.Pause()
	// Otherwise the replica would read the buffered writes when it resumes.
	require.NoError(t, master.Client().ClientKillByFilter(t.Context(), "TYPE", "replica").Err())
	lease := get()
	master.Kill()
	replica.Resume()
	return lease
}

// A resource rejects a write whose fence is lower than the highest that it has seen.
type resource struct{ newest uint64 }

func (r *resource) write(fence uint64) bool {
	if fence < r.newest {
		return false
	}
	r.newest = fence
	return true
}

// requireStale checks two overlapping holders of a key. The older lease must end with
// ErrLost, and a resource must reject its writes even before that.
func requireStale(t *testing.T, older, newer lock.Lease) {
	t.Helper()
	var r resource
	require.True(t, r.write(older.Fence()))
	require.True(t, r.write(newer.Fence()))
	require.False(t, r.write(older.Fence()), "the writer is stale")
	require.ErrorIs(t, awaitEnd(t, older), lock.ErrLost)
	require.ErrorIs(t, older.Release(t.Context()), lock.ErrLost)
	require.NoError(t, newer.Context().Err())
	release(t, newer)
}

// lostInFailover allows an overlap if the killed master had granted the older lease, and
// that lease was reported as lost.
func lostInFailover(killed time.Time) func(older, newer *leaseLog) bool {
	return func(older, newer *leaseLog) bool {
		return older.start.Before(killed) && newer.start.After(killed) && older.lost != nil
	}
}

// acquireAfterRecovery retries until it acquires key, which must happen within the TTL.
func acquireAfterRecovery(t *testing.T, l lock.Locker, key string, ttl time.Duration) (lease lock.Lease) {
	t.Helper()
	require.Eventually(t, func() (ok bool) {
		var err error
		lease, err = l.Acquire(t.Context(), key, lock.Options{TTL: ttl, Wait: ttl})
		return err == nil
	}, ttl+time.Second, 10*time.Millisecond)
	return lease
}

func sentinelPods(t *testing.T, sentinel *redistest.Sentinel, n int) []*redislock.Locker {
	pods := make([]*redislock.Locker, n)
	for i := range pods {
		pods[i] = open(t, sentinel.Client(), defaultTimeout)
	}
	return pods
}

// The master dies and is replaced. Each lease survives or is reported as lost, and keys
// can be acquired again within a TTL.
func TestSentinelFailover(t *testing.T) {
	t.Parallel()
	const ttl = 6 * time.Second
	sentinel := redistest.StartSentinel(t)
	old := sentinel.Master()
	killUnderLoad(t, ttl, old, failoverSetup{
		keys: []string{"a", "b", "c"}, held: "held", free: "free",
		replaced: func() { sentinel.AwaitMaster(old) },
	}, sentinelPods(t, sentinel, 3)...)
}

// The old master is healthy during this failover.
func TestSentinelPlannedFailover(t *testing.T) {
	t.Parallel()
	const ttl = 6 * time.Second
	sentinel := redistest.StartSentinel(t)
	pods := sentinelPods(t, sentinel, 3)
	w := startLoad(t, ttl, []string{"a", "b", "c"}, pods...)
	w.awaitServed()

	old := sentinel.Master()
	began := time.Now()
	sentinel.Failover()
	sentinel.AwaitMaster(old)
	w.requireRecovered("free", time.Now(), pods...)
	w.awaitServed()
	w.end(lostInFailover(began))
}

// See TestClusterFailoverThatLosesALockFencesTheOldHolder.
func TestSentinelFailoverThatLosesALockFencesTheOldHolder(t *testing.T) {
	t.Parallel()
	const ttl = 6 * time.Second
	sentinel := redistest.StartSentinel(t)
	pods := sentinelPods(t, sentinel, 2)
	old := sentinel.Master()
	others := sentinel.Replicas()

	others[0].Pause()
	require.NoError(t, old.Client().ClientKillByFilter(t.Context(), "TYPE", "replica").Err())
	older := acquireUnreplicated(t, old, others[1], func() lock.Lease {
		return acquire(t, pods[0], "key", lock.Options{TTL: ttl})
	})

	others[0].Resume()
	sentinel.AwaitMaster(old)
	newer := acquireAfterRecovery(t, pods[1], "key", ttl)
	requireStale(t, older, newer)
}

// The sentinels select a new master, but the old one is not demoted. Lockers switch to the
// new master when they next query the sentinels. Until then, a key can have two holders.
func TestSentinelLockerLeavesAnIsolatedOldMaster(t *testing.T) {
	t.Parallel()
	const ttl, refreshInterval = 2 * time.Second, 2 * time.Second
	sentinel := redistest.StartSentinel(t)
	left, right := open(t, sentinel.Client()), open(t, sentinel.Client())
	older := acquire(t, left, "key", lock.Options{TTL: ttl})

	old, next := sentinel.Master(), sentinel.Replicas()[0]
	require.NoError(t, next.Client().ReplicaOf(t.Context(), "NO", "ONE").Err())
	host, port, err := net.SplitHostPort(next.Addr())
	require.NoError(t, err)
	for _, addr := range sentinel.Addrs() {
		_, err := dial(t, addr).Pipelined(t.Context(), func(p redis.Pipeliner) error {
			p.Do(t.Context(), "sentinel", "remove", sentinel.Name())
			p.Do(t.Context(), "sentinel", "monitor", sentinel.Name(), host, port, 2)
			return nil
		})
		require.NoError(t, err)
	}
	switched := time.Now()

	// A process that starts now finds the new master.
	newer := acquireAfterRecovery(t, open(t, sentinel.Client()), "key", ttl)
	requireStale(t, older, newer)
	require.Less(t, time.Since(switched), refreshInterval+ttl+time.Second)

	pause(time.Until(switched.Add(refreshInterval + time.Second)))
	release(t, acquireAfterRecovery(t, right, "other", ttl))
	require.NotEmpty(t, next.Keys("*other*"))
	require.Empty(t, old.Keys("*other*"))
}

// If the sentinels are unreachable, Lockers keep using the master, and leases survive.
//
// The test has its own process, because the first dial makes many round trips through its proxies.
// If the goroutines of other tests delay each of them, the Locker reports overload.
func TestSentinelOutageDoesNotAffectLocking(t *testing.T) {
	t.Parallel()
	if testkit.Isolate(t) {
		return
	}

	const ttl = time.Second
	sentinel := redistest.StartSentinel(t)

	for name, silence := range map[string]func(*redistest.Proxy){
		"refused":    func(p *redistest.Proxy) { p.Refuse(true); p.CutAll() },
		"black hole": func(p *redistest.Proxy) { p.BlackHole(true) },
	} {
		t.Run(name, func(t *testing.T) {
			proxies := proxiesOf(t, sentinel.Addrs()...)
			seen := new(guardtest.Events)
			l := open(t, sentinel.Client(func(o *redis.FailoverOptions) { o.Dialer = proxies.dial }), redislock.WithObserver(seen.Observe), defaultTimeout)
			acquireMany(t, l, 50) // opens connections
			held := acquire(t, l, "held", lock.Options{TTL: ttl})

			for _, p := range proxies {
				silence(p)
			}
			for silent := time.Now(); time.Since(silent) < 5*time.Second; {
				release(t, acquire(t, l, "key", lock.Options{TTL: ttl}))
				pause(10 * time.Millisecond)
			}

			require.NoError(t, held.Context().Err())
			release(t, held)
			require.Empty(t, seen.All())
		})
	}
}

// A master restarts without its data and is then replaced. The new master lacks the same
// locks, so no key may be granted until the old leases have ended.
func TestSentinelGracePeriodSurvivesAFailover(t *testing.T) {
	t.Parallel()
	const ttl = 8 * time.Second
	sentinel := redistest.StartSentinel(t)
	proxies := sentinelProxies(t, sentinel)
	cutOff := open(t, sentinel.Client(func(o *redis.FailoverOptions) { o.Dialer = proxies.dial }), defaultTimeout)
	l := open(t, sentinel.Client(), defaultTimeout)

	pause(ttl) // the replicas have been up for longer than the TTL
	older := acquire(t, cutOff, "key", lock.Options{TTL: ttl})
	release(t, acquire(t, l, "other", lock.Options{TTL: ttl}))
	old := sentinel.Master()
	requireReplicated(t, old)

	proxies.blackHole(true) // the cut-off holder still keeps its lease until the TTL ends
	old.Restart()
	_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: ttl, Wait: 100 * time.Millisecond})
	require.ErrorIs(t, err, lock.ErrUnavailable)
	for _, r := range sentinel.Replicas() { // the replicas discard the data that the master has lost
		require.Eventually(t, func() bool { return r.Client().Exists(t.Context(), lockKey("key")).Val() == 0 }, patience, time.Millisecond)
	}

	sentinel.Failover()
	sentinel.AwaitMaster(old)
	require.NoError(t, older.Context().Err(), "the failover was too slow for this test to be meaningful")

	newer := acquireAfterRecovery(t, l, "key", ttl)
	require.ErrorIs(t, context.Cause(older.Context()), lock.ErrExpired, "the key was granted before the old lease ended")
	release(t, newer)
	proxies.blackHole(false)
}

func TestClosedFailoverClientIsNamedInTheError(t *testing.T) {
	t.Parallel()
	sentinel := redistest.StartSentinel(t)
	client := sentinel.Client()
	l := open(t, client, defaultTimeout)
	release(t, acquire(t, l, "key", lock.Options{}))

	require.NoError(t, client.Close())
	require.NoError(t, sentinel.Master().Client().ClientKillByFilter(t.Context(), "TYPE", "normal").Err())

	_, err := l.Acquire(t.Context(), "key", lock.Options{})
	require.ErrorIs(t, err, lock.ErrUnavailable)
	require.ErrorContains(t, err, "failover client must stay open")
}

// pause sleeps for d.
func pause(d time.Duration) { <-time.After(d) }
