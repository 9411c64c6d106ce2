package once_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/once"
)

func Example() {
	locks := memlock.New() // in production: redsynclock.New, redislock.New or pglock.New
	runner, err := once.New(locks, "invoices", 7*24*time.Hour)
	if err != nil {
		log.Fatal(err)
	}

	sendInvoice := func(context.Context) (int, error) {
		fmt.Println("sending the invoice")
		return 1001, nil
	}

	ctx := context.Background() // in production: the consumer's context, which SIGTERM cancels

	for range 2 { // Two messages ask for the same invoice.
		number, replayed, err := once.Do(context.WithoutCancel(ctx), runner, "inv-42", sendInvoice)
		fmt.Println(number, replayed, err)
	}
	// Output:
	// sending the invoice
	// 1001 false <nil>
	// 1001 true <nil>
}
