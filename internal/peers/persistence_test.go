package peers_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// BenchmarkPersistence reports the rate of locks on a Redis with an append-only file, as a ratio to
// the rate on a Redis without one. The servers alternate in short rounds, so that a busy machine
// affects all of them. Their files are in TMPDIR, which must be on a disk.
func BenchmarkPersistence(b *testing.B) {
	lockers := []struct {
		name string
		open func(*redis.Client) (lock.Locker, error)
	}{
		{"redsynclock", func(rdb *redis.Client) (lock.Locker, error) { return redsynclock.New(rdb) }},
		{"redislock", func(rdb *redis.Client) (lock.Locker, error) { return redislock.New(rdb) }},
	}

	for _, locker := range lockers {
		for _, goroutines := range []int{1, 64} {
			b.Run(fmt.Sprintf("%s/goroutines=%d", locker.name, goroutines), func(b *testing.B) {
				podOn := func(settings ...string) lockFunc {
					rdb := dial(b, redistest.Start(b, settings...).Addr(), redis.Options{})
					return asLockFunc(connect(b, func() (lock.Locker, error) { return locker.open(rdb) }))
				}
				withoutFile := podOn()
				everySecond := podOn("appendonly yes", "appendfsync everysec")
				always := podOn("appendonly yes", "appendfsync always")

				var withoutFileTime, everySecondTime, alwaysTime time.Duration
				for b.Loop() {
					withoutFileTime += timeRound(b, withoutFile, goroutines)
					everySecondTime += timeRound(b, everySecond, goroutines)
					alwaysTime += timeRound(b, always, goroutines)
				}

				b.ReportMetric(0, "ns/op")
				b.ReportMetric(withoutFileTime.Seconds()/everySecondTime.Seconds(), "everysec-ratio")
				b.ReportMetric(withoutFileTime.Seconds()/alwaysTime.Seconds(), "always-ratio")
			})
		}
	}
}

// timeRound returns the time that the goroutines need for 50 locks each.
func timeRound(b *testing.B, pod lockFunc, goroutines int) time.Duration {
	start := time.Now()
	require.NoError(b, lockDistinctKeys(pod, goroutines, 50*goroutines))
	return time.Since(start)
}
