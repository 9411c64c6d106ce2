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

const away = 1500 * time.Millisecond // the limit of one second for a call in an outage, plus a margin

// awaitBack acquires key as soon as the backend is available again.
func awaitBack(t *testing.T, l lock.Locker, key string) lock.Lease {
	t.Helper()
	deadline := time.Now().Add(patience)
	for {
		lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: longTTL, Wait: time.Until(deadline)})
		if err == nil {
			return lease
		}
		require.ErrorIs(t, err, lock.ErrUnavailable)
		require.True(t, time.Now().Before(deadline), "not back within %v: %v", patience, err)
		time.Sleep(10 * time.Millisecond)
	}
}

// within returns the result of call, and fails the test if call hangs during the outage.
func within(t *testing.T, what string, call func() error) error {
	t.Helper()
	errs := make(chan error, 1)
	go func() { errs <- call() }()
	return await(t, errs, away, what)
}

func awayIsUnavailable(t *testing.T, f Fixture) {
	release(t, hold(t, f.Locker, "key", longTTL))
	t.Cleanup(f.Heal)
	f.Break()
	var waiters []<-chan answer
	for i := range 10 {
		for _, wait := range []time.Duration{patience, 0} {
			waiters = append(waiters,
				ask(t.Context(), f.Locker, "key", lock.Options{TTL: longTTL, Wait: wait}),
				ask(t.Context(), f.Locker, "key", lock.Options{TTL: longTTL, Wait: wait, Work: fmt.Sprint(i, wait), Interrupt: true}))
		}
	}
	start := time.Now()
	for _, w := range waiters {
		a := await(t, w, away-time.Since(start), "the answer of a backend that is away")
		requireDenied(t, a.lease, a.err, lock.ErrUnavailable)
	}
	err := within(t, "the end of an interrupt", func() error {
		_, err := f.Locker.Interrupt(t.Context(), "key")
		return err
	})
	require.ErrorIs(t, err, lock.ErrUnavailable)

	f.Heal()
	release(t, awaitBack(t, f.Locker, "key"))
	requireFree(t, f.Locker, "key")
}

func awayWhileCancelled(t *testing.T, f Fixture) {
	release(t, hold(t, f.Locker, "key", longTTL))
	t.Cleanup(f.Heal)
	f.Break()
	ctx, cancel := context.WithTimeoutCause(t.Context(), 20*time.Millisecond, errGone)
	defer cancel()
	waiter := ask(ctx, f.Locker, "key", lock.Options{TTL: longTTL, Wait: patience})
	a := await(t, waiter, away, "the end of a cancelled call")
	if !errors.Is(a.err, errGone) {
		requireDenied(t, a.lease, a.err, lock.ErrUnavailable)
	}
	f.Heal()
	for _, l := range f.lockers() {
		release(t, awaitBack(t, l, "key")) // The cancelled call must not hold the key.
	}
}

func goesAwayWhileWaiting(t *testing.T, f Fixture) {
	lease := hold(t, f.Peer, "key", longTTL)
	t.Cleanup(f.Heal)
	var waiters []<-chan answer
	for range 10 {
		waiters = append(waiters, ask(t.Context(), f.Locker, "key", lock.Options{TTL: longTTL, Wait: patience}))
	}
	awaitQueued(t, f.Locker, "key", len(waiters)-1) // The first caller contends with Peer, and does not count.
	f.Break()
	start := time.Now()
	for _, w := range waiters {
		a := await(t, w, 2*away-time.Since(start), "the answer of a backend that went away")
		requireDenied(t, a.lease, a.err, lock.ErrUnavailable)
	}
	f.Heal()
	_ = lease.Release(t.Context()) // The outage may have ended the lease.
	release(t, awaitBack(t, f.Locker, "key"))
}

func awayEndsLease(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", f.shortTTL())
	t.Cleanup(f.Heal)
	f.Break()
	requireEnds(t, lease, lock.ErrLost, f.shortTTL()+margin)
	require.ErrorIs(t, within(t, "the end of a release", func() error { return lease.Release(t.Context()) }), lock.ErrLost)
	f.Heal()
	release(t, awaitBack(t, f.Locker, "key"))
}

func releaseWhileAway(t *testing.T, f Fixture) {
	lease := hold(t, f.Locker, "key", longTTL)
	t.Cleanup(f.Heal)
	f.Break()
	err := within(t, "the end of a release", func() error { return lease.Release(t.Context()) })
	require.ErrorIs(t, err, lock.ErrUnavailable)
	require.Error(t, lease.Context().Err())
	require.Equal(t, err, lease.Release(t.Context()), "calls after the first return what the first returned")
	f.Heal()
	for _, l := range f.lockers() {
		release(t, awaitBack(t, l, "key")) // This wait is shorter than the TTL.
	}
}
