package guardtest

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
)

// Fairness tests the reservations of two polling Lockers on one store. It can run in a bubble.
func Fairness(t *testing.T, busy, waiting lock.Locker) {
	loopDoesNotStarveAWaiter(t, busy, waiting)
	formerWaiterReservesNothing(t, busy, waiting)
}

func loopDoesNotStarveAWaiter(t *testing.T, busy, waiting lock.Locker) {
	const ttl = time.Minute
	lease, err := busy.Acquire(t.Context(), "loop", lock.Options{TTL: ttl})
	require.NoError(t, err)

	served := make(chan error, 1)
	go func() {
		_, err := waiting.Acquire(t.Context(), "loop", lock.Options{TTL: ttl, Wait: ttl})
		served <- err
	}()

	for round := 0; round < 10 && err == nil; round++ {
		time.Sleep(400 * time.Millisecond)
		require.NoError(t, lease.Release(t.Context()))
		lease, err = busy.Acquire(t.Context(), "loop", lock.Options{TTL: ttl})
	}
	require.ErrorIs(t, err, lock.ErrBusy)
	assert.NoError(t, <-served)
}

func formerWaiterReservesNothing(t *testing.T, busy, waiting lock.Locker) {
	const ttl = time.Minute
	lease, err := busy.Acquire(t.Context(), "left", lock.Options{TTL: ttl})
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, err = waiting.Acquire(ctx, "left", lock.Options{TTL: ttl, Wait: ttl})
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.NoError(t, lease.Release(t.Context()))
	_, err = busy.Acquire(t.Context(), "left", lock.Options{TTL: ttl})
	assert.NoError(t, err)
}
