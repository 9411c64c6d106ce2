package docstest_test

import (
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
)

// This file runs the advice on row locks and on a fallback from docs/guides/webhooks.md.
// The page's code is in internal/e2e/webhooks.

// addFee loads order 1, and saves the whole row as an ORM does.
func addFee(ctx context.Context, db *pgxpool.Pool, fee int64, beforeSave func()) error {
	return pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
		var paid bool
		var cents int64
		err := tx.QueryRow(ctx, "SELECT paid, cents FROM orders WHERE id = '1' FOR UPDATE").Scan(&paid, &cents)
		if err != nil {
			return err
		}

		beforeSave()
		_, err = tx.Exec(ctx, "UPDATE orders SET paid = $1, cents = $2 WHERE id = '1'", paid, cents+fee)
		return err
	})
}

// orderWebhook serves a sender that never retries. The event "paid" changes order 1 in place, and
// any other event loads and saves it.
func orderWebhook(t *testing.T, locks lock.Locker, db *pgxpool.Pool) http.Handler {
	config := preset.WebhookConfig{
		Source:  "github",
		EventID: keyfuncs.Header("X-GitHub-Delivery"),
		Verify:  func(*http.Request, []byte) error { return nil },
	}
	guard, err := preset.Webhook(locks, config, middleware.WithFallback(memlock.New()), middleware.WithDetach(time.Minute),
		middleware.WithOutageWait(0)) // The preset's wait would only make the test slower.
	require.NoError(t, err)

	apply := func(ctx context.Context, event string) error {
		if event != "paid" {
			return addFee(ctx, db, 1, func() {})
		}
		_, err := db.Exec(ctx, "UPDATE orders SET paid = true WHERE id = '1' AND NOT paid")
		return err
	}
	return httplock.Wrap(guard)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := apply(r.Context(), r.Header.Get("X-GitHub-Delivery")); err != nil {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		w.WriteHeader(http.StatusNoContent)
	}))
}

func TestWebhookLosesNoEventWhileAJobChangesItsOrder(t *testing.T) {
	for name, outage := range map[string]bool{"Redis is up": false, "Redis is down": true} {
		t.Run(name, func(t *testing.T) {
			url := pgtest.Database(t)
			pgtest.Exec(t, url, "CREATE TABLE orders (id text, paid boolean, cents bigint); INSERT INTO orders VALUES ('1', false, 0)")
			db := pgtest.Pool(t, url)
			server := redistest.Start(t)
			proxy := redistest.NewProxy(t, server.Addr())
			proxy.Refuse(outage) // only for the webhooks, so that the job keeps its key

			events := []string{"paid", "first fee", "second fee"}
			statuses := make(chan int, len(events))
			deliverAll := func() {
				for _, event := range events {
					pod := orderWebhook(t, openRedsync(t, proxy.Addr()), pgtest.Pool(t, url))
					go func() { statuses <- call(pod, "POST /", sitetest.Set("X-GitHub-Delivery", event)).Code }()
				}
				require.Eventually(t, func() bool {
					var waiting int
					err := db.QueryRow(t.Context(), countRowWaiters).Scan(&waiting)
					return err == nil && waiting+len(statuses) == len(events)
				}, testkit.LongTimeout, 10*time.Millisecond)
			}

			// The events arrive between the job's load and its save.
			job := func(ctx context.Context) error { return addFee(ctx, db, 100, deliverAll) }
			require.NoError(t, lock.Do(t.Context(), openRedsync(t, server.Addr()), "order:1", lock.Options{}, job))
			for range events {
				assert.Equal(t, http.StatusNoContent, <-statuses)
			}

			var paid bool
			var cents int
			require.NoError(t, db.QueryRow(t.Context(), "SELECT paid, cents FROM orders").Scan(&paid, &cents))
			assert.True(t, paid)
			assert.Equal(t, 102, cents)
		})
	}
}
