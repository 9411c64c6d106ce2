package webhooks_test

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"net/http"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// This file has the code of docs/guides/webhooks.md.

func addWebhook(mux *http.ServeMux, locks lock.Locker, db *pgxpool.Pool, secret string) error {
	verifier, err := standardwebhooks.NewWebhook(secret)
	if err != nil {
		return err
	}

	guard, err := preset.Webhook(locks, preset.WebhookConfig{
		Source:  "billing",
		EventID: keyfuncs.Header("Webhook-Id"),
		Verify:  func(r *http.Request, body []byte) error { return verifier.Verify(body, r.Header) },
	})
	if err != nil {
		return err
	}

	mux.Handle("POST /webhooks/billing", httplock.Wrap(guard)(receiveEvent(db)))
	return nil
}

type orderEvent struct {
	Type string
	Data struct{ Order string }
}

func receiveEvent(db *pgxpool.Pool) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var event orderEvent
		if err := json.NewDecoder(r.Body).Decode(&event); err != nil {
			http.Error(w, "invalid event", http.StatusBadRequest)
			return
		}

		err := applyEvent(r.Context(), db, event)
		switch {
		case err == nil:
			w.WriteHeader(http.StatusNoContent)
		case errors.Is(err, pgx.ErrNoRows):
			slog.Warn("event for an unknown order", "order", event.Data.Order)
			http.Error(w, "unknown order", http.StatusNotFound)
		default:
			slog.Error("event not processed", "err", err)
			http.Error(w, "event not processed", http.StatusServiceUnavailable)
		}
	}
}

func applyEvent(ctx context.Context, db *pgxpool.Pool, event orderEvent) error {
	isPayment := event.Type == "order.paid"
	isRefund := event.Type == "order.refunded"
	if !isPayment && !isRefund {
		return nil // Other events get a 2xx too, so that the sender does not repeat them.
	}

	// At a stricter isolation level, the second of two concurrent events would fail.
	// Without the timeout, a paused pod would keep the order's row locked.
	const begin = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '10s'"
	tx, err := db.BeginTx(ctx, pgx.TxOptions{BeginQuery: begin})
	if err != nil {
		return err
	}
	defer tx.Rollback(ctx)

	order := event.Data.Order
	var paid, refunded bool
	const load = "SELECT paid, refunded FROM orders WHERE id = $1 FOR UPDATE"
	if err := tx.QueryRow(ctx, load, order).Scan(&paid, &refunded); err != nil {
		return err // pgx.ErrNoRows if the order does not exist
	}

	if isPayment && !paid && !refunded {
		if _, err := tx.Exec(ctx, "INSERT INTO shipments (order_id) VALUES ($1)", order); err != nil {
			return err
		}
	}

	const save = "UPDATE orders SET paid = $2, refunded = $3 WHERE id = $1"
	if _, err := tx.Exec(ctx, save, order, paid || isPayment, refunded || isRefund); err != nil {
		return err
	}
	return tx.Commit(context.WithoutCancel(ctx)) // A cancelled COMMIT would not wait for a synchronous standby.
}

func newAlipayRecorder(locks lock.Locker) (*replay.Recorder, error) {
	recorder, err := replay.For(locks, 7*24*time.Hour,
		replay.WithStorable(func(r replay.Response) bool { return string(r.Body) == "success" }))
	return recorder, err
}
