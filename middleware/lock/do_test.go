package lock_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

var errWork = errors.New("the work failed")

func succeed(context.Context) error { return nil }

// tryDo calls Do without a wait, so a call that would wait for itself returns ErrBusy.
func tryDo(ctx context.Context, l lock.Locker, key string, fn func(context.Context) error) error {
	return lock.Do(ctx, l, key, lock.Options{}, fn)
}

// whileHolding calls fn inside a Do that must succeed.
func whileHolding(ctx context.Context, t *testing.T, l lock.Locker, key string, fn func(context.Context)) {
	t.Helper()
	require.NoError(t, tryDo(ctx, l, key, func(ctx context.Context) error {
		fn(ctx)
		return nil
	}))
}

func leaseIn(ctx context.Context, t *testing.T) lock.Lease {
	t.Helper()
	lease, ok := lock.From(ctx)
	require.True(t, ok)
	return lease
}

func assertHeld(t *testing.T, l lock.Locker, key string) {
	t.Helper()
	_, err := l.Acquire(t.Context(), key, lock.Options{})
	assert.ErrorIs(t, err, lock.ErrBusy, key)
}

func TestDoHoldsTheKeyWhileTheFunctionRuns(t *testing.T) {
	locks := memlock.New()

	err := tryDo(t.Context(), locks, "a", func(ctx context.Context) error {
		assert.Equal(t, "a", leaseIn(ctx, t).Key())
		assertHeld(t, locks, "a")
		return errWork
	})
	assert.Same(t, errWork, err)
	requireFree(t, locks, "a")
}

func TestDoReleasesAfterAPanic(t *testing.T) {
	locks := memlock.New()

	assert.PanicsWithValue(t, "crash", func() {
		_ = tryDo(t.Context(), locks, "a", func(context.Context) error { panic("crash") })
	})
	requireFree(t, locks, "a")
}

func TestDoWaitsForAnotherHolder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		other := hold(t, locks, "a")
		time.AfterFunc(time.Second, func() { _ = other.Release(t.Context()) })

		assert.ErrorIs(t, tryDo(t.Context(), locks, "a", succeed), lock.ErrBusy)
		assert.NoError(t, lock.Do(t.Context(), locks, "a", lock.Options{Wait: time.Minute}, succeed))
	})
}

func TestDoReentersAtAnyDepth(t *testing.T) {
	locks := &recordingLocker{Locker: memlock.New()}

	whileHolding(t.Context(), t, locks, "a", func(ctx context.Context) {
		outer := leaseIn(ctx, t)
		whileHolding(ctx, t, locks, "b", func(ctx context.Context) {
			whileHolding(ctx, t, locks, "a", func(ctx context.Context) {
				err := tryDo(ctx, locks, "a", func(ctx context.Context) error {
					assert.Same(t, outer, leaseIn(ctx, t))
					return errWork
				})
				assert.Same(t, errWork, err)
			})
		})

		assert.Equal(t, []string{"a", "b"}, locks.keys)
		assert.NoError(t, ctx.Err())
		assertHeld(t, locks, "a")
	})
	requireFree(t, locks, "a", "b")
}

func TestDoAcquiresTheSameKeyInAnotherLocker(t *testing.T) {
	type incomparable struct {
		lock.Locker
		_ []int
	}

	for _, lockers := range [][2]lock.Locker{
		{memlock.New(), memlock.New()},
		{lock.Open, memlock.New()},
		{incomparable{Locker: memlock.New()}, incomparable{Locker: memlock.New()}},
	} {
		whileHolding(t.Context(), t, lockers[0], "a", func(ctx context.Context) {
			whileHolding(ctx, t, lockers[1], "a", func(context.Context) { assertHeld(t, lockers[1], "a") })
		})
	}
}

func TestReenteredDoOnlyChecksItsOptions(t *testing.T) {
	locks := memlock.New()

	whileHolding(t.Context(), t, locks, "a", func(ctx context.Context) {
		assert.ErrorContains(t, lock.Do(ctx, locks, "a", lock.Options{Wait: 3}, succeed), "is the unit missing?")

		assert.NoError(t, lock.Do(ctx, locks, "a", lock.Options{Wait: time.Second, Interrupt: true}, succeed))
		assert.NoError(t, ctx.Err())
	})
}

// The key of an interrupted holder is still held, so an Acquire would wait for its own caller.
func TestDoUnderAnInterruptedHolder(t *testing.T) {
	locks := memlock.New()

	whileHolding(t.Context(), t, locks, "a", func(ctx context.Context) {
		_, err := locks.Interrupt(t.Context(), "a")
		require.NoError(t, err)
		assert.ErrorIs(t, tryDo(ctx, locks, "a", succeed), lock.ErrInterrupted)

		whileHolding(context.WithoutCancel(ctx), t, locks, "a", func(ctx context.Context) {
			assert.ErrorIs(t, context.Cause(ctx), lock.ErrInterrupted)
		})
	})
}

func TestDetachedDoAcquiresAfterTheOuterLeaseHasEnded(t *testing.T) {
	for name, beforeRelease := range map[string]func(cancel context.CancelFunc){
		"released":               func(context.CancelFunc) {},
		"cancelled and released": func(cancel context.CancelFunc) { cancel() },
	} {
		t.Run(name, func(t *testing.T) {
			locks := memlock.New()
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			var detached context.Context
			whileHolding(ctx, t, locks, "a", func(ctx context.Context) {
				detached = context.WithoutCancel(ctx)
				beforeRelease(cancel)
			})

			whileHolding(detached, t, locks, "a", func(ctx context.Context) {
				assert.NoError(t, ctx.Err())
				assert.Greater(t, leaseIn(ctx, t).Fence(), leaseIn(detached, t).Fence())
				assertHeld(t, locks, "a")
			})
		})
	}
}

func TestDetachedDoAcquiresAfterTheOuterLeaseIsLost(t *testing.T) {
	locks := guardtest.NewPrimary(0)

	err := tryDo(t.Context(), locks, "a", func(ctx context.Context) error {
		locks.Forget()
		whileHolding(context.WithoutCancel(ctx), t, locks, "a", func(context.Context) { assertHeld(t, locks, "a") })
		return nil
	})
	assert.ErrorIs(t, err, lock.ErrLost)
}

func TestContextWithoutALeaseStartsANewHolder(t *testing.T) {
	locks := memlock.New()

	whileHolding(t.Context(), t, locks, "a", func(ctx context.Context) {
		ctx = lock.NewContext(ctx, nil)
		assert.ErrorIs(t, tryDo(ctx, locks, "a", succeed), lock.ErrBusy)

		whileHolding(ctx, t, locks, "b", func(ctx context.Context) {
			assert.ErrorIs(t, tryDo(ctx, locks, "a", succeed), lock.ErrBusy, "a new lease must not reveal the hidden one")
			assert.NoError(t, tryDo(ctx, locks, "b", succeed))
		})
	})
}

func TestDoThatOutlivesItsHolderIsCancelled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		result := make(chan error)
		untilCancelled := func(ctx context.Context) error {
			<-ctx.Done()
			assert.ErrorIs(t, context.Cause(ctx), lock.ErrReleased)
			return errWork
		}

		whileHolding(t.Context(), t, locks, "a", func(ctx context.Context) {
			go func() { result <- tryDo(context.WithoutCancel(ctx), locks, "a", untilCancelled) }()
			synctest.Wait()
		})
		err := <-result
		assert.ErrorIs(t, err, errWork)
		assert.ErrorIs(t, err, lock.ErrReleased)
		assert.ErrorContains(t, err, "lock.NewContext(context.WithoutCancel(ctx), nil)")
	})
}

func TestDoReportsALostLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := guardtest.NewPrimary(0)
		loseLease := func(ctx context.Context) error {
			locks.Forget()
			<-ctx.Done()
			assert.ErrorIs(t, context.Cause(ctx), lock.ErrLost)
			return errWork
		}

		err := tryDo(t.Context(), locks, "a", loseLease)
		assert.ErrorIs(t, err, lock.ErrLost)
		assert.ErrorIs(t, err, errWork)

		err = tryDo(t.Context(), locks, "a", func(ctx context.Context) error {
			reenteredErr := tryDo(context.WithoutCancel(ctx), locks, "a", loseLease)
			assert.ErrorIs(t, reenteredErr, lock.ErrLost)
			assert.ErrorIs(t, reenteredErr, errWork)
			return nil
		})
		assert.ErrorIs(t, err, lock.ErrLost)
	})
}

func TestDoIgnoresAReleaseThatFailsInAnOutage(t *testing.T) {
	locks := guardtest.NewPrimary(0)

	assert.NoError(t, tryDo(t.Context(), locks, "a", func(context.Context) error {
		locks.Fail(lock.ErrUnavailable)
		return nil
	}))
}

// The context of a lease inherits the cause of an outer lease.
func TestDoReentersAfterTheEndOfAnotherKey(t *testing.T) {
	locks := memlock.New()
	outer := hold(t, locks, "a")

	whileHolding(outer.Context(), t, locks, "b", func(ctx context.Context) {
		require.NoError(t, outer.Release(t.Context()))
		assert.NoError(t, tryDo(context.WithoutCancel(ctx), locks, "b", succeed))
	})
}

type prefixingLocker struct{ lock.Locker }

func (l prefixingLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	return l.Locker.Acquire(ctx, "tenant:"+key, o)
}

func TestDoReentersALockerThatChangesItsKeys(t *testing.T) {
	locks := prefixingLocker{memlock.New()}

	whileHolding(t.Context(), t, locks, "a", func(ctx context.Context) {
		assert.NoError(t, tryDo(ctx, locks, "a", succeed))
	})
}
