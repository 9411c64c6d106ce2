package lock

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// AcquireAll acquires all keys or none. It acquires them in sorted order, so that two calls
// cannot deadlock, and ignores duplicates. o.Wait limits the total wait.
//
// Unless the leases must outlive a function, use [DoAll], which releases them and is reentrant.
//
// The leases are returned in sorted order. Each lease's context is a child of the previous one,
// so the last context is cancelled when any lease ends. Run the work with the last context, and
// release every lease. Here, from and to are keys from keyfuncs.Key, and transfer writes in one
// transaction, because a cancellation can stop it halfway:
//
//	leases, err := lock.AcquireAll(ctx, locks, []string{from, to}, lock.Options{Wait: time.Second})
//	if err != nil {
//		return err
//	}
//	for _, l := range leases {
//		defer l.Release(ctx)
//	}
//	return transfer(leases[len(leases)-1].Context(), from, to)
//
// o.Work and o.Interrupt apply to each key separately. A [SameError] can come from a caller
// that shares only one key, so include the keys in Work if that matters. The holder of one key
// is interrupted even if a later key cannot be acquired.
//
// The error wraps the first error of [Locker.Acquire]. If an earlier lease ends during the
// call, the error wraps the cause of that lease's context. If keys is empty, the error matches
// none of this package's errors. AcquireAll does not use a guard's fallback.
//
// Take care if the caller already holds a key, as a guarded handler does. If keys contains that
// key, the call waits for its own caller. If another key sorts before the held key, two callers
// can wait for each other. Both waits last until o.Wait has elapsed.
func AcquireAll(ctx context.Context, l Locker, keys []string, o Options) ([]Lease, error) {
	if len(keys) == 0 {
		return nil, errors.New("lock: acquire all: no keys")
	}

	keys = inLockOrder(keys)
	deadline := time.Now().Add(o.Wait)
	leases := make([]Lease, 0, len(keys))
	for _, key := range keys {
		lease, err := l.Acquire(ctx, key, o)
		if err != nil {
			for _, held := range slices.Backward(leases) {
				_ = held.Release(ctx) // If Release fails, the TTL frees the key.
			}
			return nil, fmt.Errorf("lock: acquire all: key %d of %d: %w", len(leases)+1, len(keys), err)
		}

		leases = append(leases, lease)
		ctx = lease.Context()
		o = o.WaitUntil(deadline)
	}
	return leases, nil
}

// inLockOrder returns a sorted copy of keys without duplicates.
func inLockOrder(keys []string) []string {
	return slices.Compact(slices.Sorted(slices.Values(keys)))
}
