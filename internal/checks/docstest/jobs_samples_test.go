package docstest_test

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"sync"
	"time"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
)

// This file holds the code of docs/guides/jobs.md.

func reindexJob(ctx context.Context, locks lock.Locker, reindex func(context.Context) error) error {
	err := lock.Do(ctx, locks, "job:reindex", lock.Options{Wait: time.Minute}, reindex)
	return err
}

type shop struct {
	locks      lock.Locker
	sendParcel func(ctx context.Context, order string) error
}

func (s *shop) ship(ctx context.Context, order string) error {
	key, err := orderKey(order)
	if err != nil {
		return err
	}
	return lock.Do(ctx, s.locks, key, lock.Options{Wait: time.Minute}, func(ctx context.Context) error {
		return s.sendParcel(ctx, order) // loads the order, and skips it if it is shipped
	})
}

func shipRoute(locks lock.Locker, shipHandler http.HandlerFunc) http.Handler {
	mux := http.NewServeMux()
	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.PathValue("order"))
	mux.Handle("POST /orders/{order}/ship", httplock.New(locks, key)(shipHandler))
	return mux
}

func orderKey(order string) (string, error) {
	return keyfuncs.Join(keyfuncs.Const("order"), keyPart(order))(nil) // These parts read no request.
}

// keyPart is like keyfuncs.Const, but an empty value gives an error and not a panic.
func keyPart(value string) keyfuncs.Func {
	return func(*http.Request) (string, error) { return value, nil }
}

func chatKey(user, chat string) (string, error) {
	session := keyfuncs.Join(keyfuncs.Const("chat"), keyPart(chat)) // as in your ChatConfig
	return keyfuncs.Join(keyPart(user), session)(nil)
}

func sendReceiptLater(locks lock.Locker, background *sync.WaitGroup, sendReceipt func(context.Context) error) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		lease, ok := lock.From(r.Context()) // in gin: c.Request.Context(), because gin reuses c
		if !ok {
			http.Error(w, "the route has no guard", http.StatusInternalServerError)
			return
		}
		ctx := lock.NewContext(context.WithoutCancel(r.Context()), nil)
		background.Go(func() { // a sync.WaitGroup
			err := lock.Do(ctx, locks, lease.Key(), lock.Options{Wait: time.Minute}, sendReceipt)
			if err != nil {
				slog.ErrorContext(ctx, "receipt not sent", "key", lease.Key(), "err", err)
			}
		})
		w.WriteHeader(http.StatusAccepted)
	}
}

func runOnOnePod(ctx context.Context, locks lock.Locker, work func(context.Context) error) {
	for ctx.Err() == nil {
		err := lock.Do(ctx, locks, "worker:outbox", lock.Options{}, work)
		if err != nil && !errors.Is(err, lock.ErrBusy) && ctx.Err() == nil {
			slog.WarnContext(ctx, "the worker is not running on this pod", "err", err)
		}

		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
		}
	}
}
