package redsynclock_test

import (
	"context"
	"errors"
	"fmt"
	"log"

	"github.com/alicebob/miniredis/v2"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// Two Lockers on one Redis exclude each other, like two processes of a service. To guard a
// handler, pass the Locker to a preset, httplock.New or ginlock.New.
func ExampleNew() {
	server, err := miniredis.Run() // replaces a real Redis in this example
	if err != nil {
		log.Fatal(err)
	}
	defer server.Close()
	rdb := redis.NewClient(&redis.Options{Addr: server.Addr()})
	defer rdb.Close()

	open := func() *redsynclock.Locker {
		locks, err := redsynclock.New(rdb)
		if err != nil {
			log.Fatal(err)
		}
		return locks
	}
	first, second := open(), open()
	defer first.Close()
	defer second.Close()

	ctx := context.Background()
	lease, err := first.Acquire(ctx, "order:42", lock.Options{})
	if err != nil {
		log.Fatal(err)
	}
	_, err = second.Acquire(ctx, "order:42", lock.Options{})
	fmt.Println("busy:", errors.Is(err, lock.ErrBusy))
	fmt.Println("released:", lease.Release(ctx) == nil)
	// Output:
	// busy: true
	// released: true
}
