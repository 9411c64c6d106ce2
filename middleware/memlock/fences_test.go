package memlock_test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// A primaryLease is a lease of the Locker for which memlock is the fallback.
type primaryLease struct {
	lock.Lease
	key   string
	fence uint64
	ctx   context.Context
}

func (l *primaryLease) Key() string              { return l.key }
func (l *primaryLease) Fence() uint64            { return l.fence }
func (l *primaryLease) Context() context.Context { return l.ctx }

// withPrimary returns a context that contains a primaryLease.
func withPrimary(t *testing.T, key string, fence uint64) context.Context {
	l := &primaryLease{key: key, fence: fence}
	l.ctx = lock.NewContext(t.Context(), l)
	return l.ctx
}

// clockFence returns the fence of a clock that is ahead of the local clock by ahead.
func clockFence(ahead time.Duration) uint64 { return uint64(time.Now().Add(ahead).UnixMicro()) }

func fenceWith(t *testing.T, l *memlock.Locker, ctx context.Context, key string) uint64 {
	t.Helper()
	lease, err := l.Acquire(ctx, key, lock.Options{})
	require.NoError(t, err)
	require.NoError(t, lease.Release(ctx))
	return lease.Fence()
}

func nextFence(t *testing.T, l *memlock.Locker) uint64 { return fenceWith(t, l, t.Context(), "key") }

// After a restart, the fences of the new Locker must exceed those of the old one.
func TestFencesStartFromTheClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := memlock.New()
		for _, want := range []int64{0, 1, 2} {
			require.Equal(t, uint64(time.Now().UnixMicro()+want), nextFence(t, l))
		}
		time.Sleep(time.Microsecond) // the clock is still behind
		require.Equal(t, uint64(time.Now().UnixMicro()+2), nextFence(t, l))
		time.Sleep(time.Second)
		require.Equal(t, uint64(time.Now().UnixMicro()), nextFence(t, l))
		require.Equal(t, uint64(time.Now().UnixMicro()), nextFence(t, memlock.New()))
	})
}

func TestFencesAreUniqueAcrossKeys(t *testing.T) {
	const workers, rounds = 8, 500
	l := memlock.New()
	fences := make([][]uint64, workers)

	var wg sync.WaitGroup
	for w := range workers {
		wg.Go(func() {
			for range rounds {
				lease, err := l.Acquire(t.Context(), fmt.Sprint("key ", w), lock.Options{})
				if !assert.NoError(t, err) {
					return
				}
				fences[w] = append(fences[w], lease.Fence())
				assert.NoError(t, lease.Release(t.Context()))
			}
		})
	}
	wg.Wait()

	seen := make(map[uint64]bool)
	for _, ofWorker := range fences {
		for _, fence := range ofWorker {
			require.False(t, seen[fence], "two leases have the fence %d", fence)
			seen[fence] = true
		}
	}
}

func TestFencesFollowTheClockOfThePrimary(t *testing.T) {
	for _, ahead := range []time.Duration{time.Hour, time.Minute, 0, -time.Millisecond, -time.Minute, -time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			l := memlock.New()
			primary := clockFence(ahead)
			time.Sleep(time.Microsecond) // the latency of the reply
			require.GreaterOrEqual(t, fenceWith(t, l, withPrimary(t, "key", primary), "key"), primary)

			time.Sleep(time.Minute)
			fence := nextFence(t, l)
			require.Greater(t, fence, primary)
			require.Less(t, fence, clockFence(ahead), "the fence must be below the primary's next fence")
			require.Equal(t, clockFence(ahead-time.Microsecond), fence)
		})
	}
}

func TestGreatestClockOffsetAppliesUntilOneIsOverASecondLower(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := memlock.New()
		for _, tt := range []struct{ primary, want time.Duration }{
			{10 * time.Second, 10 * time.Second},
			{9500 * time.Millisecond, 10 * time.Second}, // a slow reply
			{10*time.Second + 1e6, 10*time.Second + 1e6},
			{9 * time.Second, 9 * time.Second},
			{time.Hour, time.Hour},
			{-time.Hour, -time.Hour},
			{-time.Hour - time.Second, -time.Hour},
			{-time.Hour + 1e6, -time.Hour + 1e6},
		} {
			before := nextFence(t, l)
			first := fenceWith(t, l, withPrimary(t, "key", clockFence(tt.primary)), "key")
			require.Greater(t, first, before, "the fence must still rise")

			time.Sleep(3 * time.Hour) // until the clock has caught up
			require.Equal(t, clockFence(tt.want), nextFence(t, l))
		}
	})
}

func TestUnsuitableLeasesDoNotChangeTheClockOffset(t *testing.T) {
	tests := []struct {
		name string
		ctx  func(*testing.T, *memlock.Locker) context.Context
	}{
		{"lease of another key", func(t *testing.T, _ *memlock.Locker) context.Context {
			return withPrimary(t, "other", clockFence(time.Hour))
		}},
		{"lease without a fence", func(t *testing.T, _ *memlock.Locker) context.Context { return withPrimary(t, "key", 0) }},
		{"fence near the maximum", func(t *testing.T, _ *memlock.Locker) context.Context { return withPrimary(t, "key", 1<<53-1) }},
		{"no lease", func(t *testing.T, _ *memlock.Locker) context.Context { return t.Context() }},
		{"ended lease", func(t *testing.T, _ *memlock.Locker) context.Context {
			l := &primaryLease{key: "key", fence: clockFence(time.Hour)}
			inner, cancel := context.WithCancel(t.Context())
			cancel()
			l.ctx = lock.NewContext(inner, l)
			return context.WithoutCancel(l.ctx)
		}},
		{"released memlock lease", func(t *testing.T, l *memlock.Locker) context.Context {
			own, err := l.Acquire(t.Context(), "key", lock.Options{})
			require.NoError(t, err)
			require.NoError(t, own.Release(t.Context()))
			time.Sleep(time.Minute)
			return context.WithoutCancel(own.Context())
		}},
		{"memlock lease of another key", func(t *testing.T, l *memlock.Locker) context.Context {
			own, err := l.Acquire(t.Context(), "other", lock.Options{})
			require.NoError(t, err)
			time.Sleep(time.Minute)
			return own.Context()
		}},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := memlock.New()
				ctx := tt.ctx(t, l)
				require.Equal(t, clockFence(0), fenceWith(t, l, ctx, "key"))

				time.Sleep(time.Minute)
				require.Equal(t, clockFence(0), nextFence(t, l))
			})
		})
	}
}

func TestClockOffsetIsMeasuredBeforeTheWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := memlock.New()
		held, err := l.Acquire(t.Context(), "key", lock.Options{})
		require.NoError(t, err)
		time.AfterFunc(time.Minute, func() { _ = held.Release(t.Context()) })
		lease, err := l.Acquire(withPrimary(t, "key", clockFence(time.Hour)), "key", lock.Options{Wait: time.Hour})
		require.NoError(t, err)
		require.NoError(t, lease.Release(t.Context()))
		require.Equal(t, clockFence(time.Hour), nextFence(t, l))
	})
}

func TestFenceOfThePrimaryIsCopiedUnlessAGreaterOneWasIssued(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := memlock.New()
		require.Equal(t, clockFence(0), fenceWith(t, l, withPrimary(t, "key", clockFence(0)), "key"))

		time.Sleep(time.Second)
		primary := clockFence(0)
		time.Sleep(time.Millisecond)
		alone := nextFence(t, l)
		require.Equal(t, clockFence(0), alone)
		require.Greater(t, fenceWith(t, l, withPrimary(t, "key", primary), "key"), alone)

		time.Sleep(time.Second)
		require.Equal(t, clockFence(0), fenceWith(t, l, withPrimary(t, "key", clockFence(0)), "key"))
	})
}

func TestFencesRiseAndStayBelowTheMaximum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := memlock.New()
		last := uint64(0)
		for _, primary := range []uint64{1, 1 << 52, 1<<52 + 1, 1<<53 - 1, 1 << 53, 1<<64 - 1, 1} {
			for range 3 {
				require.Less(t, fenceWith(t, l, withPrimary(t, "key", primary), "key"), uint64(1<<53))
				fence := nextFence(t, l)
				require.Greater(t, fence, last)
				require.Less(t, fence, uint64(1<<53))
				last = fence
				time.Sleep(time.Hour)
			}
		}
	})
}

func TestFenceOfThePrimaryAddsNoAllocations(t *testing.T) {
	l := memlock.New()
	allocs := func(ctx context.Context) float64 {
		return testing.AllocsPerRun(100, func() {
			lease, err := l.Acquire(ctx, "key", lock.Options{})
			if err != nil {
				t.Fatal(err)
			}
			_ = lease.Release(ctx)
		})
	}
	require.Equal(t, allocs(t.Context()), allocs(withPrimary(t, "key", clockFence(time.Hour))))
}
