package lock_test

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func ExampleDo() {
	locks := memlock.New() // or any other Locker
	ship := func(ctx context.Context) error {
		return lock.Do(ctx, locks, "order:42", lock.Options{}, func(context.Context) error {
			fmt.Println("shipped") // in production: load the order, and skip it if it is shipped
			return nil
		})
	}

	ctx := context.Background()      // in production: the job's context, which SIGTERM cancels
	ctx = context.WithoutCancel(ctx) // SIGTERM must not stop a shipment halfway.

	// This call acquires the key.
	fmt.Println(ship(ctx))

	// This call runs under the lease of its caller.
	fmt.Println(lock.Do(ctx, locks, "order:42", lock.Options{}, func(ctx context.Context) error {
		fmt.Println("paid")
		return ship(ctx)
	}))
	// Output:
	// shipped
	// <nil>
	// paid
	// shipped
	// <nil>
}

func ExampleDoAll() {
	locks := memlock.New() // or any other Locker
	cart := []int{9, 4, 9}

	// Keys from parsed IDs have one spelling.
	var keys []string
	for _, item := range cart {
		keys = append(keys, keyfuncs.Key("item", strconv.Itoa(item)))
	}

	err := lock.DoAll(context.Background(), locks, keys, lock.Options{Wait: 3 * time.Second}, func(context.Context) error {
		fmt.Println("ordered", cart) // Load, check and commit the stock here, in one transaction.
		return nil
	})
	fmt.Println(err)
	// Output:
	// ordered [9 4 9]
	// <nil>
}

func ExampleAcquireAll() {
	ctx := context.Background()
	locks := memlock.New() // or any other Locker
	leases, err := lock.AcquireAll(ctx, locks, []string{"user:9", "user:4"}, lock.Options{})
	if err != nil {
		fmt.Println(err)
		return
	}

	for _, l := range leases {
		defer l.Release(ctx)
		fmt.Println(l.Key())
	}
	work := leases[len(leases)-1].Context() // cancelled when any of the leases ends
	fmt.Println(work.Err())
	// Output:
	// user:4
	// user:9
	// <nil>
}
