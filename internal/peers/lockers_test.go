package peers_test

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/zklock"
)

// A lockFunc waits for a key, with the connections of one process.
type lockFunc func(key string) (unlock func() error, err error)

// BenchmarkLockers compares all Lockers and go-zookeeper's own lock. Each server
// has its default durability: PostgreSQL and ZooKeeper sync to disk, and Redis
// does not.
func BenchmarkLockers(b *testing.B) {
	redisAddr := redistest.Start(b).Addr()
	pool := pgtest.Pool(b, pgtest.Start(b, "fsync=on").URL("postgres"))
	require.NoError(b, pglock.Migrate(b.Context(), pool))
	zookeeper := zktest.Start(b, "forceSync=yes", "preAllocSize=65536")
	rdb := redis.NewClient(&redis.Options{Addr: redisAddr})
	defer rdb.Close()
	memory := memlock.New()
	openZklock := fromLocker(func() (lock.Locker, error) { return zklock.New([]string{zookeeper.Addr()}) })

	for _, kind := range []struct {
		name string
		open func(*testing.B) lockFunc
	}{
		{"memlock", fromLocker(func() (lock.Locker, error) { return memory, nil })},
		{"redsynclock", fromLocker(func() (lock.Locker, error) { return redsynclock.New(rdb) })},
		{"redislock", fromLocker(func() (lock.Locker, error) { return redislock.New(rdb) })},
		{"pglock", fromLocker(func() (lock.Locker, error) { return pglock.New(pool) })},
		{"zklock", openZklock},
		{"zk.Lock", func(b *testing.B) lockFunc { return fromZooKeeper(zookeeper.Client(b)) }},
	} {
		b.Run(kind.name, func(b *testing.B) {
			pod, peer := kind.open(b), kind.open(b)
			require.NoError(b, lockDistinctKeys(pod, 8, 5000)) // warms up the JVM and the connections
			for _, goroutines := range []int{1, 64} {
				b.Run(fmt.Sprint("goroutines=", goroutines), func(b *testing.B) {
					require.NoError(b, lockDistinctKeys(pod, goroutines, b.N))
					b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "locks/s")
				})
			}
			b.Run("handoff", func(b *testing.B) { measureHandoff(b, pod, peer) })
		})
	}

	for _, goroutines := range []int{1, 64} {
		b.Run(fmt.Sprint("zklock_to_zk.Lock/goroutines=", goroutines), func(b *testing.B) {
			measureRatio(b, goroutines, openZklock(b), fromZooKeeper(zookeeper.Client(b)))
		})
	}
}

// measureRatio reports the rate of pod relative to baseline. The two alternate, so
// that a change in the speed of the disk affects both.
func measureRatio(b *testing.B, goroutines int, pod, baseline lockFunc) {
	round := func(f lockFunc) float64 {
		start := time.Now()
		require.NoError(b, lockDistinctKeys(f, goroutines, 10*goroutines))
		return time.Since(start).Seconds()
	}
	round(baseline) // creates the parent nodes

	var podTime, baselineTime float64
	for b.Loop() {
		podTime += round(pod)
		baselineTime += round(baseline)
	}

	b.ReportMetric(0, "ns/op")
	b.ReportMetric(baselineTime/podTime, "ratio")
}

func fromLocker(open func() (lock.Locker, error)) func(*testing.B) lockFunc {
	return func(b *testing.B) lockFunc { return asLockFunc(connect(b, open)) }
}

// connect returns a Locker that has granted its first key, and closes it after the benchmark.
func connect(b *testing.B, open func() (lock.Locker, error)) lock.Locker {
	l, err := open()
	require.NoError(b, err)
	if closer, ok := l.(io.Closer); ok {
		b.Cleanup(func() { require.NoError(b, closer.Close()) })
	}
	require.Eventually(b, func() bool { return lockDistinctKeys(asLockFunc(l), 1, 1) == nil }, patience, time.Millisecond, "the Locker must connect")
	return l
}

func asLockFunc(l lock.Locker) lockFunc {
	return func(key string) (func() error, error) {
		lease, err := l.Acquire(context.Background(), key, lock.Options{Wait: patience})
		return func() error { return lease.Release(context.Background()) }, err
	}
}

func fromZooKeeper(conn *zk.Conn) lockFunc {
	return func(key string) (func() error, error) {
		mutex := zk.NewLock(conn, "/plain/"+key, zk.WorldACL(zk.PermAll))
		return mutex.Unlock, mutex.Lock()
	}
}

// lockDistinctKeys takes and releases n locks. Each goroutine reuses its own key,
// which is the best case for zk.Lock, because it never deletes a key's parent node.
func lockDistinctKeys(pod lockFunc, goroutines, n int) error {
	var started atomic.Int64
	var group errgroup.Group
	for i := range goroutines {
		group.Go(func() error {
			for key := fmt.Sprint("key-", i); started.Add(1) <= int64(n); {
				unlock, err := pod(key)
				if err == nil {
					err = unlock()
				}
				if err != nil {
					return err
				}
			}
			return nil
		})
	}
	return group.Wait()
}

// measureHandoff reports the median time from the start of a release to the grant
// for a waiter. The wait is random, so that it is not in step with a backoff.
func measureHandoff(b *testing.B, holder, waiter lockFunc) {
	var times []time.Duration
	for b.Loop() {
		unlock, err := holder("handoff")
		require.NoError(b, err)
		var granted time.Time
		done := begin(func() error {
			unlock, err := waiter("handoff")
			if granted = time.Now(); err != nil {
				return err
			}
			return unlock()
		})

		time.Sleep(20*time.Millisecond + rand.N(20*time.Millisecond))
		released := time.Now()
		require.NoError(b, unlock())
		require.NoError(b, <-done)
		times = append(times, granted.Sub(released))
	}

	slices.Sort(times)
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(times[len(times)/2].Seconds()*1000, "ms/handoff")
}
