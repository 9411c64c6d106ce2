//go:build full

package redislock_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// These tests fill a small pool behind a slow link. They need the fake clock, because such a round trip
// uses much of a call's timeout, and a short pause of a real server would use the rest.

func TestExhaustedPoolReportsOverloadInTime(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		const callers = 1500 // more than batches of 128 can serve in 0.8 s
		l := f.openWith(f.pool(1))
		release(t, acquire(t, l, "warm", lock.Options{}))
		f.delay(200 * time.Millisecond)

		var all sync.WaitGroup
		var rejected atomic.Int32
		for i := range callers {
			all.Go(func() {
				start := time.Now()
				lease, err := l.Acquire(t.Context(), fmt.Sprint("key", i), lock.Options{})
				assert.Less(t, time.Since(start), 2*time.Second)
				if err != nil {
					assert.ErrorIs(t, err, lag.ErrOverloaded)
					assert.NotErrorIs(t, err, lock.ErrBusy, "nobody else wants the key")
					assert.ErrorContains(t, err, "pool is too small")
					rejected.Add(1)
					return
				}
				assert.NoError(t, lease.Release(t.Context()))
			})
		}
		all.Wait()

		require.Positive(t, rejected.Load())
		require.Less(t, rejected.Load(), int32(callers))
		require.Empty(t, f.keys("*:tombstones"), "the rejected calls must have sent nothing")
	})
}

// Calls that do not fit into a batch wait for a later one, for as long as their Wait allows.
func TestManyCallsOnASlowLinkAreNotAnOutage(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		seen := new(guardtest.Events)
		l := f.openWith(f.pool(2), redislock.WithObserver(seen.Observe))
		release(t, acquire(t, l, "warm", lock.Options{}))
		f.delay(120 * time.Millisecond)
		acquireMany(t, l, 1000) // eight sequential batches, so the last waits longer than a call's timeout
		require.Empty(t, seen.All())
	})
}

// If a call is cancelled while it waits for a connection, no other call fails. A
// non-waiting call behind a waiting call returns without waiting as long.
func TestCallWaitingForAConnectionDoesNotAffectOthers(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.openWith(f.pool(1))
		release(t, acquire(t, l, "warm", lock.Options{}))
		f.delay(200 * time.Millisecond)

		var all sync.WaitGroup
		for i := range 1500 { // sequential batches of 128 take more than two seconds
			all.Go(func() {
				lease, err := l.Acquire(t.Context(), fmt.Sprint("other", i), lock.Options{Wait: patience})
				if assert.NoError(t, err) {
					assert.NoError(t, lease.Release(t.Context()))
				}
			})
		}

		ctx, cancel := context.WithCancelCause(t.Context())
		time.AfterFunc(100*time.Millisecond, func() { cancel(errCancelled) })
		_, err := l.Acquire(ctx, "key", lock.Options{Wait: patience})
		require.ErrorIs(t, err, errCancelled)

		for range 5 {
			all.Go(func() { // one call is the head of the local queue and waits for a connection
				lease, err := l.Acquire(t.Context(), "key", lock.Options{Wait: patience})
				if assert.NoError(t, err) {
					assert.NoError(t, lease.Release(t.Context()))
				}
			})
		}

		for range 5 {
			all.Go(func() {
				start := time.Now()
				lease, err := l.Acquire(t.Context(), "key", lock.Options{})
				assert.Less(t, time.Since(start), 2*time.Second)
				if err == nil {
					assert.NoError(t, lease.Release(t.Context()))
				}
			})
		}
		all.Wait()
	})
}

func TestReleasesDoNotStarveRenewals(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.openWith(f.pool(2))
		held := acquire(t, l, "held", lock.Options{TTL: time.Second})
		leases := make([]lock.Lease, 600)
		for i := range leases {
			leases[i] = acquire(t, l, fmt.Sprint("key", i), lock.Options{TTL: longTTL})
		}

		f.delay(200 * time.Millisecond)
		var all sync.WaitGroup
		for _, lease := range leases { // six sequential batches take longer than the TTL
			all.Go(func() { assert.NoError(t, lease.Release(t.Context())) })
		}
		all.Wait()
		require.NoError(t, context.Cause(held.Context()))
		release(t, held)
	})
}

func TestStoresReportOverloadIfThePoolIsExhausted(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.openWith(f.pool(1))
		s, recordStore := l.Reservations(), l.Records()
		reserve(t, s, "subject", reservationOf(1, manyTokens))
		_, err := recordStore.Get(t.Context(), record)
		require.NoError(t, err)
		f.delay(200 * time.Millisecond)

		for name, call := range map[string]func() error{
			"reserve": reservationCalls(t, s, "", "", "")["reserve"],
			"get":     recordCalls(t, recordStore)["get"],
		} {
			errs := make(chan error, 500) // more than the batches can serve in 0.8 s
			for range cap(errs) {
				go func() { errs <- call() }()
			}

			rejected := 0
			for range cap(errs) {
				if err := receive(t, errs); err != nil {
					require.ErrorIs(t, err, lag.ErrOverloaded, name)
					require.NotErrorIs(t, err, lock.ErrBusy, name)
					rejected++
				}
			}
			require.Positive(t, rejected, name)
		}
	})
}
