package memlock_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/inspecttest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/locktest"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestConformance(t *testing.T) {
	guardtest.ConformanceInBubbles(t, synctest.Test, func(*testing.T) locktest.Fixture {
		return locktest.Fixture{Locker: memlock.New()}
	})
}

func TestLockersAreIndependent(t *testing.T) {
	a, b := memlock.New(), memlock.New()
	for _, l := range []*memlock.Locker{a, b} {
		lease, err := l.Acquire(t.Context(), "key", lock.Options{})
		require.NoError(t, err)
		defer lease.Release(t.Context())
	}
	held, err := memlock.New().Interrupt(t.Context(), "key")
	require.NoError(t, err)
	require.False(t, held)
}

func TestFreeKeysAndRejectedCallsUseNoMemory(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}

	const n = 100_000
	const slack = 1 << 20
	request, cancel := context.WithCancel(t.Context()) // outlives the calls, so a child context would leak
	defer cancel()

	tests := []struct {
		name string
		call func(l *memlock.Locker, i int) error
		want error
	}{
		{"released key", acquireAndRelease(request), nil},
		{"rejected call", func(l *memlock.Locker, i int) error {
			_, err := l.Acquire(request, "held", lock.Options{})
			return err
		}, lock.ErrBusy},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			l := memlock.New()
			lease, err := l.Acquire(t.Context(), "held", lock.Options{})
			require.NoError(t, err)

			before := heap()
			for i := range n {
				require.ErrorIs(t, tt.call(l, i), tt.want)
			}
			require.Less(t, heap(), before+slack)
			require.NoError(t, lease.Release(t.Context()))
		})
	}
}

func acquireAndRelease(ctx context.Context) func(*memlock.Locker, int) error {
	return func(l *memlock.Locker, i int) error {
		lease, err := l.Acquire(ctx, fmt.Sprint("key ", i), lock.Options{})
		if err != nil {
			return err
		}
		return lease.Release(ctx)
	}
}

func heap() uint64 {
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	return m.HeapAlloc
}

func TestInspector(t *testing.T) { inspecttest.Run(t, memlock.New(), nil) }

// acquire starts an Acquire, and returns when that call has returned or is waiting.
func acquire(ctx context.Context, l *memlock.Locker, o lock.Options) <-chan result {
	c := make(chan result, 1)
	go func() {
		lease, err := l.Acquire(ctx, "key", o)
		c <- result{lease, err}
	}()
	synctest.Wait()
	return c
}

type result struct {
	lock.Lease
	err error
}

func requireCause(t *testing.T, l lock.Lease, want error) {
	t.Helper()
	require.ErrorIs(t, context.Cause(l.Context()), want)
}

// A waiting call with Interrupt affects neither the calls behind it, nor any lease that is
// granted after that call has left the queue.
func TestEarlierLeasesAreInterruptedBeforeAcquireReturns(t *testing.T) {
	wait := lock.Options{Wait: time.Hour}
	interrupt := lock.Options{Wait: time.Minute, Interrupt: true}
	for _, leaves := range []string{"", "cancelled", "timed out"} {
		synctest.Test(t, func(t *testing.T) {
			l := memlock.New()
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			first := <-acquire(ctx, l, wait)
			second, third := acquire(t.Context(), l, wait), acquire(t.Context(), l, wait)
			require.NoError(t, first.Context().Err())

			interrupter := acquire(ctx, l, interrupt)
			last := acquire(t.Context(), l, wait)
			requireCause(t, first, lock.ErrInterrupted)

			require.NoError(t, first.Release(ctx))
			holder := <-second
			requireCause(t, holder, lock.ErrInterrupted)

			switch leaves {
			case "cancelled":
				cancel()
				require.Equal(t, context.Canceled, (<-interrupter).err)
			case "timed out":
				time.Sleep(time.Minute)
				require.ErrorIs(t, (<-interrupter).err, lock.ErrBusy)
			}

			require.NoError(t, holder.Release(ctx))
			holder = <-third
			if leaves == "" {
				requireCause(t, holder, lock.ErrInterrupted)
				require.NoError(t, holder.Release(ctx))
				holder = <-interrupter
			}
			require.NoError(t, holder.Context().Err())

			require.NoError(t, holder.Release(ctx))
			holder = <-last
			require.NoError(t, holder.Context().Err())
			require.NoError(t, holder.Release(ctx))
		})
	}
}

func TestRejectedCallDoesNotInterrupt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := memlock.New()
		held := <-acquire(t.Context(), l, lock.Options{Work: "held"})
		waiter := acquire(t.Context(), l, lock.Options{Wait: time.Hour, Work: "waits"})
		done, cancel := context.WithCancel(t.Context())
		cancel()

		for _, tt := range []struct {
			ctx  context.Context
			o    lock.Options
			want error
		}{
			{t.Context(), lock.Options{}, lock.ErrBusy},
			{t.Context(), lock.Options{Wait: time.Hour, MaxQueue: 1}, lock.ErrQueueFull},
			{done, lock.Options{Wait: time.Hour}, context.Canceled},
			{done, lock.Options{Wait: time.Hour, Work: "held"}, context.Canceled},
			{t.Context(), lock.Options{Wait: time.Hour, Work: "held"}, lock.ErrBusy},
			{t.Context(), lock.Options{Wait: time.Hour, MaxQueue: 1, Work: "waits"}, lock.ErrBusy},
		} {
			tt.o.Interrupt = true
			r := <-acquire(tt.ctx, l, tt.o)
			require.ErrorIs(t, r.err, tt.want)
			_, same := errors.AsType[*lock.SameError](r.err)
			require.Equal(t, tt.want == lock.ErrBusy && tt.o.Work != "", same)
		}

		require.NoError(t, held.Context().Err())
		require.NoError(t, held.Release(t.Context()))
		holder := <-waiter
		require.NoError(t, holder.Context().Err())
		require.NoError(t, holder.Release(t.Context()))
	})
}

// Each SameError names the oldest call with the same Work that is not in Except.
func TestRunNamesAreUniqueAcrossLockers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		seen := make(map[string]bool)
		for range 3 {
			l := memlock.New()
			o := lock.Options{Wait: time.Hour, Work: "work"}
			results := []<-chan result{acquire(t.Context(), l, o)}
			for range 5 {
				_, err := l.Acquire(t.Context(), "key", o)
				same, ok := errors.AsType[*lock.SameError](err)
				require.True(t, ok)
				require.False(t, seen[same.Run])
				seen[same.Run] = true

				o.Except = append(o.Except, same.Run)
				results = append(results, acquire(t.Context(), l, o))
			}

			for _, c := range results {
				require.NoError(t, (<-c).Release(t.Context()))
			}
		}
		require.Len(t, seen, 15)
	})
}

func BenchmarkAcquireRelease(b *testing.B) {
	l, ctx := memlock.New(), b.Context()
	b.ReportAllocs()
	for b.Loop() {
		lease, err := l.Acquire(ctx, "key", lock.Options{Wait: time.Second})
		if err != nil {
			b.Fatal(err)
		}
		_ = lease.Release(ctx)
	}
}

func BenchmarkTurnedAway(b *testing.B) {
	l, ctx := memlock.New(), b.Context()
	if _, err := l.Acquire(ctx, "key", lock.Options{}); err != nil {
		b.Fatal(err)
	}
	b.ReportAllocs()
	for b.Loop() {
		if _, err := l.Acquire(ctx, "key", lock.Options{}); err == nil {
			b.Fatal("not held")
		}
	}
}

func BenchmarkContended(b *testing.B) {
	l := memlock.New()
	b.ReportAllocs()
	b.RunParallel(func(pb *testing.PB) {
		for pb.Next() {
			lease, err := l.Acquire(b.Context(), "key", lock.Options{Wait: time.Minute, MaxQueue: 1 << 20})
			if err != nil {
				b.Error(err)
				return
			}
			_ = lease.Release(b.Context())
		}
	})
}

func BenchmarkSame(b *testing.B) {
	l, o := memlock.New(), lock.Options{Work: "work"}
	if _, err := l.Acquire(b.Context(), "key", o); err != nil {
		b.Fatal(err)
	}
	b.ReportAllocs()
	for b.Loop() {
		if _, err := l.Acquire(b.Context(), "key", o); err == nil {
			b.Fatal("not held")
		}
	}
}

func BenchmarkAcquireReleaseWithWork(b *testing.B) {
	l, ctx, o := memlock.New(), b.Context(), lock.Options{Wait: time.Second, Work: "work"}
	b.ReportAllocs()
	for b.Loop() {
		lease, err := l.Acquire(ctx, "key", o)
		if err != nil {
			b.Fatal(err)
		}
		_ = lease.Release(ctx)
	}
}
