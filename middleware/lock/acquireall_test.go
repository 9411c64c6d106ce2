package lock_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// The fixed order prevents deadlocks.
func TestAcquireAllAcquiresEachKeyOnceInSortedOrder(t *testing.T) {
	given := []string{"b", "c", "a", "b", "a"}
	locks := &recordingLocker{Locker: memlock.New()}

	leases, err := lock.AcquireAll(t.Context(), locks, given, lock.Options{})
	require.NoError(t, err)
	require.Equal(t, []string{"a", "b", "c"}, locks.keys)
	require.Equal(t, []string{"b", "c", "a", "b", "a"}, given, "the caller's slice must not change")
	require.Len(t, leases, 3)

	for i, key := range locks.keys {
		require.Equal(t, key, leases[i].Key())
		_, err := locks.Locker.Acquire(t.Context(), key, lock.Options{})
		require.ErrorIs(t, err, lock.ErrBusy)
	}

	for _, l := range leases {
		require.NoError(t, l.Release(t.Context()))
	}
	requireFree(t, locks.Locker, "a", "b", "c")
}

func TestAcquireAllCancelsTheLastContextWhenAnyLeaseIsLost(t *testing.T) {
	for lost := range 3 {
		locks := guardtest.NewLosable()
		leases, err := lock.AcquireAll(t.Context(), locks, []string{"a", "b", "c"}, lock.Options{})
		require.NoError(t, err)
		last := leases[2].Context()
		require.NoError(t, last.Err())

		guardtest.Lose(leases[lost].Context(), lock.ErrStolen)
		<-last.Done()
		require.ErrorIs(t, context.Cause(last), lock.ErrStolen)

		for _, l := range leases {
			require.NoError(t, l.Release(t.Context()))
		}
		requireFree(t, locks, "a", "b", "c")
	}
}

func TestAcquireAllHoldsNothingIfOneKeyIsBusy(t *testing.T) {
	for _, busy := range []string{"a", "b", "c"} {
		locks := memlock.New()
		held := hold(t, locks, busy)

		leases, err := lock.AcquireAll(t.Context(), locks, []string{"c", "b", "a"}, lock.Options{})
		require.ErrorIs(t, err, lock.ErrBusy)
		require.ErrorContains(t, err, "lock: acquire all: key ")
		require.ErrorContains(t, err, " of 3: ")
		require.NotContains(t, err.Error(), fmt.Sprintf("%q", busy)) // keys can contain personal data
		require.Nil(t, leases)
		busyErr, ok := errors.AsType[*lock.BusyError](err)
		require.True(t, ok)
		require.Equal(t, 1, busyErr.Ahead)

		require.NoError(t, held.Release(t.Context()))
		requireFree(t, locks, "a", "b", "c")
	}
}

func TestAcquireAllRejectsInvalidArguments(t *testing.T) {
	locks := &recordingLocker{Locker: memlock.New()}
	_, err := lock.AcquireAll(t.Context(), locks, nil, lock.Options{})
	require.EqualError(t, err, "lock: acquire all: no keys")
	_, err = lock.AcquireAll(t.Context(), locks, []string{"a"}, lock.Options{Wait: -1})
	require.ErrorContains(t, err, "lock: Wait of -1ns")
	_, err = lock.AcquireAll(t.Context(), locks, []string{"a", ""}, lock.Options{})
	require.ErrorContains(t, err, "the key is empty")
	requireFree(t, locks.Locker, "a")
}

func TestAcquireAllReturnsTheCauseOfItsContext(t *testing.T) {
	cause := errors.New("gone")
	for _, after := range []time.Duration{0, time.Second} {
		synctest.Test(t, func(t *testing.T) {
			locks := memlock.New()
			held := hold(t, locks, "b")
			ctx, cancel := context.WithCancelCause(t.Context())
			if after == 0 {
				cancel(cause)
			}
			time.AfterFunc(after, func() { cancel(cause) })

			began := time.Now()
			_, err := lock.AcquireAll(ctx, locks, []string{"a", "b"}, lock.Options{Wait: time.Minute})
			require.ErrorIs(t, err, cause)
			require.NotErrorIs(t, err, lock.ErrBusy)
			require.Equal(t, after, time.Since(began))

			require.NoError(t, held.Release(t.Context()))
			requireFree(t, locks, "a", "b")
		})
	}
}

func TestAcquireAllStopsWaitingWhenAnEarlierLeaseIsLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		primary := guardtest.NewPrimary(0)
		held := hold(t, primary, "b")
		time.AfterFunc(time.Second, primary.Forget)
		_, err := lock.AcquireAll(t.Context(), primary, []string{"a", "b"}, lock.Options{Wait: time.Minute})
		require.ErrorIs(t, err, lock.ErrExpired)
		_ = held.Release(t.Context())
		requireFree(t, primary, "a", "b")
	})
}

// A holder with the same Work is not interrupted.
func TestAcquireAllAppliesWorkAndInterruptToEachKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		keys := []string{"a", "b", "c"}
		first := hold(t, locks, "a")
		second, err := locks.Acquire(t.Context(), "b", lock.Options{Work: "work"})
		require.NoError(t, err)
		third := hold(t, locks, "c")
		context.AfterFunc(first.Context(), func() { _ = first.Release(t.Context()) })

		_, err = lock.AcquireAll(t.Context(), locks, keys, lock.Options{Wait: time.Minute, Work: "work", Interrupt: true})
		same, ok := errors.AsType[*lock.SameError](err)
		require.True(t, ok, "%v", err)
		require.ErrorIs(t, context.Cause(first.Context()), lock.ErrInterrupted)
		require.NoError(t, second.Context().Err())
		requireFree(t, locks, "a")

		time.AfterFunc(time.Second, func() { _ = second.Release(t.Context()) })
		began := time.Now()
		_, err = lock.AcquireAll(t.Context(), locks, keys, lock.Options{Wait: time.Minute, Work: "work", Except: []string{same.Run}, Interrupt: true})
		require.ErrorIs(t, err, lock.ErrBusy)
		require.Equal(t, time.Minute, time.Since(began))
		require.ErrorIs(t, context.Cause(second.Context()), lock.ErrReleased)
		require.ErrorIs(t, context.Cause(third.Context()), lock.ErrInterrupted)
		requireFree(t, locks, "a", "b")
		require.NoError(t, third.Release(t.Context()))
	})
}

func TestAcquireAllLimitsTheTotalWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := &recordingLocker{Locker: memlock.New()}
		keys := []string{"a", "b", "c"}
		for i, key := range keys {
			held := hold(t, locks.Locker, key)
			time.AfterFunc(time.Duration(i+1)*2*time.Second, func() { _ = held.Release(t.Context()) })
		}

		began := time.Now()
		_, err := lock.AcquireAll(t.Context(), locks, keys, lock.Options{Wait: 5 * time.Second})
		require.ErrorIs(t, err, lock.ErrBusy)
		require.Equal(t, 5*time.Second, time.Since(began))
		require.Equal(t, []time.Duration{5 * time.Second, 3 * time.Second, time.Second}, locks.waits)

		time.Sleep(time.Minute)
		requireFree(t, locks.Locker, keys...)
	})
}
