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

// BenchmarkLockers compares the Lockers, and skips those whose server is not installed. Each server
// has its default durability: PostgreSQL and ZooKeeper sync to disk, and Redis does not.
func BenchmarkLockers(b *testing.B) {
	b.Run("memlock", func(b *testing.B) {
		memory := memlock.New()
		measureLocker(b, func() (lock.Locker, error) { return memory, nil })
	})
	b.Run("redsynclock", func(b *testing.B) {
		rdb := dial(b, redistest.Start(b).Addr(), redis.Options{})
		measureLocker(b, func() (lock.Locker, error) { return redsynclock.New(rdb) })
	})
	b.Run("redislock", func(b *testing.B) {
		rdb := dial(b, redistest.Start(b).Addr(), redis.Options{})
		measureLocker(b, func() (lock.Locker, error) { return redislock.New(rdb) })
	})
	b.Run("pglock", func(b *testing.B) {
		pool := pgtest.Pool(b, pgtest.Start(b, "fsync=on").URL("postgres"))
		require.NoError(b, pglock.Migrate(b.Context(), pool))
		measureLocker(b, func() (lock.Locker, error) { return pglock.New(pool) })
	})
	b.Run("zklock", func(b *testing.B) {
		zookeeper := zktest.Start(b, "forceSync=yes", "preAllocSize=65536")
		measureLocker(b, func() (lock.Locker, error) { return zklock.New([]string{zookeeper.Addr()}) })
	})
}

// measureLocker reports the rates of one Locker, and the time of its hand-off to a second one.
func measureLocker(b *testing.B, open func() (lock.Locker, error)) {
	pod := asLockFunc(connect(b, open))
	peer := asLockFunc(connect(b, open))
	require.NoError(b, lockDistinctKeys(pod, 8, 5000)) // warms up the JVM and the connections

	for _, goroutines := range []int{1, 64} {
		b.Run(fmt.Sprint("goroutines=", goroutines), func(b *testing.B) {
			require.NoError(b, lockDistinctKeys(pod, goroutines, b.N))
			b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "locks/s")
		})
	}
	b.Run("handoff", func(b *testing.B) { measureHandoff(b, pod, peer) })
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

// lockDistinctKeys takes and releases n locks. Each goroutine reuses its own key.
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
