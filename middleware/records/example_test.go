package records_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/records"
)

func ExampleStateError() {
	ctx := context.Background()
	runner, err := once.New(memlock.New(), "invoices", time.Hour)
	if err != nil {
		log.Fatal(err)
	}
	if _, _, err := once.Do(ctx, runner, "message-42", func(context.Context) (int, error) { return 1001, nil }); err != nil {
		log.Fatal(err)
	}

	err = runner.AllowRetry(ctx, "message-42")
	if refused, ok := errors.AsType[*records.StateError](err); ok {
		fmt.Println("nothing to repair:", refused.State)
	}
	// Output: nothing to repair: complete
}
