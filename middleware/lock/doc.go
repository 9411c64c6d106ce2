// Package lock defines the contract between code that needs a lock and the backends that
// provide one. It imports neither net/http nor a Redis client.
//
// A [Locker] grants a [Lease] on a key to one holder. Run the protected work with
// [Lease.Context], which is cancelled when the lease is lost, interrupted or released.
// [context.Cause] returns the reason.
//
//	lease, err := locks.Acquire(ctx, key, lock.Options{Wait: 3 * time.Second})
//	if err != nil {
//		return err // ErrBusy, ErrQueueFull, ErrUnavailable or the cause of ctx
//	}
//	defer lease.Release(ctx)
//	return work(lease.Context(), lease.Fence())
//
// Packages redsynclock, redislock, pglock, zklock and memlock implement Locker; [Lockers]
// compares them. An application that only uses a guard needs little of this package: [From]
// returns the handler's lease, and [LogTo] logs the events.
//
// [NewContext], [Inspector] and the methods of [Options] are for authors of a Locker. Test your
// own implementation with package locktest.
//
// # Limits
//
// A lease expires, because its holder can crash. A paused process, a clock jump or a failover
// that loses a write can therefore let two holders overlap. [Lease.Fence] increases with every
// lease of a key, so a database that stores the fence can reject the older holder. With pglock,
// a transaction that calls replay.Save needs no fence column, because Save checks the lock
// inside the transaction. See [Guarantees].
//
// [Lockers]: https://github.com/reqlock/reqlock/blob/main/docs/reference/lockers.md
// [Guarantees]: https://github.com/reqlock/reqlock/blob/main/docs/reference/guarantees.md
package lock
