package lock_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync"
	"time"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// doWhenFree runs work while it holds key. If the store is down, or too many callers wait for the key,
// it tries again for up to ten minutes. It never repeats work that has started. The error of Do cannot
// show whether work has started, because work can return the same errors.
func doWhenFree(ctx context.Context, locks lock.Locker, key string, work func(context.Context) error) error {
	deadline := time.Now().Add(10 * time.Minute) // longer than all the work that can queue for one key
	for {
		started := false
		err := lock.Do(ctx, locks, key, lock.Options{}.WaitUntil(deadline), func(ctx context.Context) error {
			started = true
			ctx, cancel := context.WithTimeout(ctx, 5*time.Minute) // well above the slowest run
			defer cancel()
			return work(ctx)
		})

		temporary := errors.Is(err, lock.ErrUnavailable) || errors.Is(err, lock.ErrQueueFull)
		if started || !temporary || time.Now().After(deadline) {
			return err
		}
		time.Sleep(time.Second)
	}
}

// sendReceiptLater returns a handler that responds with 202. Its goroutine locks the order after the
// guard has released it.
func sendReceiptLater(locks lock.Locker, background *sync.WaitGroup, order int64, sendReceipt func(context.Context) error) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		key := keyfuncs.Key("order", strconv.FormatInt(order, 10))
		ctx := lock.NewContext(context.WithoutCancel(r.Context()), nil) // in gin: c.Request.Context(), because gin reuses c

		background.Go(func() { // a sync.WaitGroup
			if err := doWhenFree(ctx, locks, key, sendReceipt); err != nil {
				slog.ErrorContext(ctx, "sending the receipt failed", "key", key, "err", err)
			}
		})
		w.WriteHeader(http.StatusAccepted)
	}
}

// A guarded handler starts work that continues after its response, under the same key. That work is
// lost if the process crashes.
func ExampleDo_afterTheHandler() {
	locks := memlock.New() // or any other Locker
	sendReceipt := func(context.Context) error {
		fmt.Println("receipt sent") // in production: load the order, and skip a receipt that was sent
		return nil
	}

	var background sync.WaitGroup
	guarded := httplock.New(locks, keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Const("42")))
	handler := guarded(sendReceiptLater(locks, &background, 42, sendReceipt))
	handler.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/orders/42/receipt", nil))

	background.Wait() // at shutdown, before you close the Locker
	// Output: receipt sent
}
