package turn_test

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/lockcore/turn"
	"github.com/reqlock/reqlock/middleware/lock"
)

var (
	errCancelled = errors.New("cancelled")
	errBackend   = errors.New("backend failed")
)

// A caller is an Enter call in the background. Read its fields only after synctest.Wait.
type caller struct {
	turn *turn.Turn[string, int]
	err  error
	done bool
}

func enter(ctx context.Context, q *turn.Queue[string, int], value int, wait time.Duration) *caller {
	e := new(caller)
	go func() {
		e.turn, e.err = q.Enter(ctx, "key", value, wait, 100)
		e.done = true
	}()
	synctest.Wait()
	return e
}

func requireDenied(t *testing.T, err, want error, ahead int) {
	t.Helper()
	require.ErrorIs(t, err, want)
	busy, ok := errors.AsType[*lock.BusyError](err)
	require.True(t, ok)
	require.Equal(t, ahead, busy.Ahead)
}

func TestCallersBecomeTheHeadInOrderOfArrival(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var q turn.Queue[string, int]
		first := enter(t.Context(), &q, 0, 0)
		require.True(t, first.done)
		waiters := []*caller{first}
		for i := range 5 {
			waiters = append(waiters, enter(t.Context(), &q, i+1, time.Hour))
			require.Equal(t, i+2, q.Ahead("key"))
		}

		for i, w := range waiters {
			require.True(t, w.done)
			require.NoError(t, w.err)
			for _, later := range waiters[i+1:] {
				require.False(t, later.done)
			}
			head, ok := q.Head("key")
			require.True(t, ok)
			require.Equal(t, i, head)

			w.turn.Pass()
			w.turn.Pass() // must not remove the next head
			w.turn.Fail(errBackend)
			synctest.Wait()
		}

		require.Empty(t, q.Keys())
		require.Zero(t, q.Ahead("key"))
		_, ok := q.Head("key")
		require.False(t, ok)
	})
}

func TestRejectionCountsTheCallersAhead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var q turn.Queue[string, int]
		head := enter(t.Context(), &q, 0, 0)
		short := enter(t.Context(), &q, 1, time.Second)
		shorter := enter(t.Context(), &q, 2, time.Millisecond)

		start := time.Now()
		_, err := q.Enter(t.Context(), "key", 3, 0, 0)
		requireDenied(t, err, lock.ErrBusy, 3)
		_, err = q.Enter(t.Context(), "key", 3, time.Hour, 2)
		requireDenied(t, err, lock.ErrQueueFull, 3)
		require.Zero(t, time.Since(start), "both rejections must be immediate")

		_, err = q.Enter(t.Context(), "key", 3, time.Minute, 3) // there is room for one more
		require.Equal(t, time.Minute, time.Since(start))
		requireDenied(t, err, lock.ErrBusy, 1) // the earlier waiters have timed out
		synctest.Wait()
		requireDenied(t, short.err, lock.ErrBusy, 1)
		requireDenied(t, shorter.err, lock.ErrBusy, 2)
		require.Equal(t, 1, q.Ahead("key"))
		head.turn.Pass()
		require.Empty(t, q.Keys())
	})
}

// The cause can even be the ErrBusy of another lock.
func TestCauseOfTheContextIsReturnedUnchanged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var q turn.Queue[string, int]
		ctx, cancel := context.WithCancelCause(t.Context())
		enter(t.Context(), &q, 0, 0)
		waiter := enter(ctx, &q, 1, time.Hour)
		cancel(lock.ErrBusy)
		synctest.Wait()
		require.Equal(t, lock.ErrBusy, waiter.err)
	})
}

// With synctest, both timers fire before the caller runs again.
func TestCallerLeavesOnceIfItsDeadlineAndWaitEndTogether(t *testing.T) {
	for range 100 {
		synctest.Test(t, func(t *testing.T) {
			var q turn.Queue[string, int]
			enter(t.Context(), &q, 0, 0)
			ctx, cancel := context.WithTimeoutCause(t.Context(), time.Second, errCancelled)
			defer cancel()
			w := enter(ctx, &q, 1, time.Second)

			synctest.Sleep(time.Second)
			require.True(t, w.done)
			if !errors.Is(w.err, errCancelled) {
				requireDenied(t, w.err, lock.ErrBusy, 1)
			}
			require.Equal(t, 1, q.Ahead("key"))
		})
	}
}

func TestFailEndsTheWaitOfAllCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var q turn.Queue[string, int]
		head := enter(t.Context(), &q, 0, 0)
		var waiters []*caller
		for i := range 3 {
			waiters = append(waiters, enter(t.Context(), &q, i+1, time.Hour))
		}

		head.turn.Fail(errBackend)
		require.Empty(t, q.Keys())

		next := enter(t.Context(), &q, 9, 0) // starts a new queue
		require.NoError(t, next.err)
		for _, w := range waiters {
			require.True(t, w.done)
			require.Equal(t, errBackend, w.err)
			require.Nil(t, w.turn)
		}

		head.turn.Fail(errBackend)
		head.turn.Pass()
		require.Equal(t, 1, q.Ahead("key"))
		next.turn.Pass()
		require.Empty(t, q.Keys())
	})
}

// A timeout, a cancellation and Pass race with each other.
func TestCallerThatLeavesDuringPassDoesNotBlockTheNext(t *testing.T) {
	for round := range 2000 {
		var q turn.Queue[string, int]
		head, err := q.Enter(t.Context(), "key", 0, 0, 0)
		require.NoError(t, err)
		ctx, cancel := context.WithCancelCause(t.Context())
		wait := time.Hour
		if round%2 == 0 {
			wait = time.Nanosecond
		}

		var wg sync.WaitGroup
		wg.Go(func() {
			turn, err := q.Enter(ctx, "key", 1, wait, 2)
			if err == nil {
				turn.Pass()
			}
		})
		wg.Go(func() {
			turn, err := q.Enter(t.Context(), "key", 2, time.Hour, 2)
			if assert.NoError(t, err) {
				turn.Pass()
			}
		})
		for round%4 > 1 && q.Ahead("key") < 2 {
			runtime.Gosched()
		}

		wg.Go(head.Pass)
		wg.Go(func() { cancel(errCancelled) })
		wg.Wait()
		require.Empty(t, q.Keys())
	}
}

func TestQuitEndsWaitsButDoesNotAffectTheHead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		quit := make(chan struct{})
		q := turn.Queue[string, int]{Quit: func(value int) <-chan struct{} {
			if value == 3 {
				return nil // this caller never quits
			}
			return quit
		}}
		first, second, third := enter(t.Context(), &q, 1, 0), enter(t.Context(), &q, 2, time.Hour), enter(t.Context(), &q, 3, time.Hour)
		require.True(t, first.done)

		close(quit)
		synctest.Wait()
		require.True(t, second.done)
		require.Equal(t, turn.ErrQuit, second.err)
		require.False(t, third.done)

		late := enter(t.Context(), &q, 4, time.Hour)
		require.Equal(t, turn.ErrQuit, late.err)

		first.turn.Pass()
		synctest.Wait()
		require.NoError(t, third.err)
		third.turn.Pass()

		only := enter(t.Context(), &q, 5, time.Hour)
		require.NoError(t, only.err, "a caller that does not wait must ignore Quit")
		waiter := enter(t.Context(), &q, 3, time.Hour)
		only.turn.Fail(errBackend)
		synctest.Wait()
		require.Equal(t, errBackend, waiter.err)
		require.Empty(t, q.Keys())
	})
}

// Join calls refuse even if it then rejects the caller for another reason.
func TestJoinPassesEachEarlierCallerToRefuse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var q turn.Queue[string, int]
		var seen []int
		refuse := func(ahead int) error {
			if seen = append(seen, ahead); ahead == 3 {
				return errBackend
			}
			return nil
		}

		head, err := q.Join("key", 0, 0, 0, refuse)
		require.NoError(t, err)
		require.NoError(t, head.Wait(t.Context(), 0))
		require.False(t, head.Waited())
		require.Empty(t, seen, "the queue was empty")
		first, second := enter(t.Context(), &q, 1, time.Hour), enter(t.Context(), &q, 2, time.Hour)

		for _, tt := range []struct {
			wait time.Duration
			max  int
			want error
		}{
			{0, 100, lock.ErrBusy},
			{time.Hour, 2, lock.ErrQueueFull},
			{time.Hour, 100, nil},
		} {
			seen = nil
			third, err := q.Join("key", 3, tt.wait, tt.max, refuse)
			require.ErrorIs(t, err, tt.want)
			require.Equal(t, []int{0, 1, 2}, seen)
			require.Equal(t, tt.want == nil, third != nil)
		}

		for _, wait := range []time.Duration{0, time.Hour} {
			seen = nil
			_, err = q.Join("key", 4, wait, 3, refuse)
			require.Equal(t, errBackend, err, "the error of refuse has priority")
			require.Equal(t, []int{0, 1, 2, 3}, seen)
			require.Equal(t, 4, q.Ahead("key"), "a refused caller must not be queued")
		}

		head.Pass()
		synctest.Wait()
		require.NoError(t, first.err)
		seen = nil
		_, _ = q.Join("key", 4, 0, 3, refuse)
		require.Equal(t, []int{1, 2, 3}, seen)
		require.False(t, second.done)
	})
}

func TestAnyBehindChecksOnlyWaitingCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		is := func(want int) func(int) bool { return func(value int) bool { return value == want } }
		var q turn.Queue[string, int]
		ctx, cancel := context.WithCancelCause(t.Context())
		head := enter(t.Context(), &q, 1, 0)
		require.False(t, head.turn.AnyBehind(is(1)))
		second := enter(t.Context(), &q, 2, time.Hour)
		enter(ctx, &q, 3, time.Hour)
		require.True(t, head.turn.AnyBehind(is(2)))
		require.True(t, head.turn.AnyBehind(is(3)))
		require.False(t, head.turn.AnyBehind(is(1)), "the head is not behind itself")

		head.turn.Pass()
		synctest.Wait()
		require.False(t, head.turn.AnyBehind(is(3)), "a former head has no waiters")
		require.False(t, second.turn.AnyBehind(is(2)))
		require.True(t, second.turn.AnyBehind(is(3)))
		cancel(errCancelled)
		synctest.Wait()
		require.False(t, second.turn.AnyBehind(is(3)), "the cancelled caller has left")
		second.turn.Pass()
		require.Empty(t, q.Keys())
	})
}
