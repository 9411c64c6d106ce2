package locktest

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
)

// outageTimeout is the limit of one second for a call during an outage, plus a margin. On a busy
// machine such a call can take three seconds longer, so only [await] may apply this limit.
const outageTimeout = 1500 * time.Millisecond

// awaitRecovery acquires and releases key as soon as the backend is available again. A call from the
// outage can still fail after the acquire and open a circuit breaker, so the release can fail too.
func awaitRecovery(t *testing.T, l lock.Locker, key string) {
	t.Helper()
	for deadline := time.Now().Add(eventTimeout); ; time.Sleep(10 * time.Millisecond) {
		lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: longTTL, Wait: time.Until(deadline)})
		if err == nil {
			err = lease.Release(t.Context())
		}
		if err == nil {
			return
		}
		require.ErrorIs(t, err, lock.ErrUnavailable)
		require.True(t, time.Now().Before(deadline), "the Locker is still unavailable %v after Heal: %v", eventTimeout, err)
	}
}

// callInOutage returns the result of call, and fails the test if call hangs during the outage.
func callInOutage(t *testing.T, what string, call func() error) error {
	t.Helper()
	errs := make(chan error, 1)
	go func() { errs <- call() }()
	return await(t, errs, outageTimeout, what)
}

// requireAllUnavailable checks that all calls return ErrUnavailable within one common limit.
func requireAllUnavailable(t *testing.T, calls []<-chan result, limit time.Duration, what string) {
	t.Helper()
	all := make(chan []result, 1)
	go func() {
		var results []result
		for _, call := range calls {
			results = append(results, <-call)
		}
		all <- results
	}()

	for _, res := range await(t, all, limit, what) {
		requireDenied(t, res.lease, res.err, lock.ErrUnavailable)
	}
}

func outageIsUnavailable(t *testing.T, f Fixture) {
	release(t, hold(t, f.Locker, "key", longTTL))
	t.Cleanup(f.Heal)

	f.Break()
	var waiters []<-chan result
	for i := range 10 {
		for _, wait := range []time.Duration{eventTimeout, 0} {
			waiters = append(waiters,
				acquireAsync(t.Context(), f.Locker, "key", lock.Options{TTL: longTTL, Wait: wait}),
				acquireAsync(t.Context(), f.Locker, "key", lock.Options{TTL: longTTL, Wait: wait, Work: fmt.Sprint(i, wait), Interrupt: true}))
		}
	}
	requireAllUnavailable(t, waiters, outageTimeout, "the results of Acquire during an outage")

	err := callInOutage(t, "the result of Interrupt", func() error {
		_, err := f.Locker.Interrupt(t.Context(), "key")
		return err
	})
	require.ErrorIs(t, err, lock.ErrUnavailable)

	f.Heal()
	awaitRecovery(t, f.Locker, "key")
	requireFree(t, f.Locker, "key")
}

func cancelDuringOutage(t *testing.T, f Fixture) {
	release(t, hold(t, f.Locker, "key", longTTL))
	t.Cleanup(f.Heal)

	f.Break()
	ctx, cancel := context.WithTimeoutCause(t.Context(), 20*time.Millisecond, errCancelled)
	defer cancel()
	waiter := acquireAsync(ctx, f.Locker, "key", lock.Options{TTL: longTTL, Wait: eventTimeout})
	res := await(t, waiter, outageTimeout, "the end of a cancelled call")
	if !errors.Is(res.err, errCancelled) {
		requireDenied(t, res.lease, res.err, lock.ErrUnavailable)
	}

	f.Heal()
	for _, l := range f.lockers() {
		awaitRecovery(t, l, "key") // The cancelled call must not hold the key.
	}
}

func outageEndsWaits(t *testing.T, f Fixture) {
	lease := hold(t, f.Peer, "key", longTTL)
	t.Cleanup(f.Heal)
	var waiters []<-chan result
	for range 10 {
		waiters = append(waiters, acquireAsync(t.Context(), f.Locker, "key", lock.Options{TTL: longTTL, Wait: eventTimeout}))
	}
	awaitQueued(t, f.Locker, "key", len(waiters)-1) // The first caller contends with Peer, and does not count.

	f.Break()
	requireAllUnavailable(t, waiters, 2*outageTimeout, "the end of all waits after the start of an outage")

	f.Heal()
	_ = lease.Release(t.Context()) // The outage may have ended the lease.
	awaitRecovery(t, f.Locker, "key")
}

func outageEndsLease(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", f.shortTTL())
	t.Cleanup(f.Heal)
	f.Break()
	requireEnds(t, lease, lock.ErrLost, f.shortTTL()+margin)
	require.ErrorIs(t, callInOutage(t, "the result of Release", func() error { return lease.Release(t.Context()) }), lock.ErrLost)
	f.Heal()
	awaitRecovery(t, f.Locker, "key")
}

func releaseDuringOutage(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", longTTL)
	t.Cleanup(f.Heal)
	f.Break()
	err := callInOutage(t, "the result of Release", func() error { return lease.Release(t.Context()) })
	require.ErrorIs(t, err, lock.ErrUnavailable)
	require.Error(t, lease.Context().Err())
	require.Equal(t, err, lease.Release(t.Context()), "a second Release must return the error of the first")
	f.Heal()
	for _, l := range f.lockers() {
		awaitRecovery(t, l, "key") // This wait is shorter than the TTL.
	}
}
