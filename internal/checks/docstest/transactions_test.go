package docstest_test

import (
	"context"
	"net/http"
	"strconv"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// chargeAndSave has the code of docs/reference/transactions.md.
func chargeAndSave(ctx context.Context, pool *pgxpool.Pool, order string) (saved replay.Response, err error) {
	tx, err := pool.Begin(ctx)
	if err != nil {
		return saved, err
	}
	defer tx.Rollback(ctx)
	if _, err := tx.Exec(ctx, "INSERT INTO charges (order_id) VALUES ($1)", order); err != nil {
		return saved, err
	}
	if saved, err = replay.SaveJSON(ctx, pglock.Tx(tx), http.StatusCreated, order); err != nil {
		return saved, err
	}
	return saved, tx.Commit(context.WithoutCancel(ctx))
}

// transactionalPayments returns a database with the given schema, and a guard that locks the query's order.
func transactionalPayments(t *testing.T, schema string) (*pgxpool.Pool, func(http.Handler) http.Handler) {
	url := pgtest.Database(t)
	pgtest.Exec(t, url, schema)
	db := pgtest.Pool(t, url)
	require.NoError(t, pglock.Migrate(t.Context(), db))
	locks, err := pglock.New(db)
	require.NoError(t, err)
	t.Cleanup(func() { _ = locks.Close() })

	guard, err := preset.Payments(locks, preset.PaymentsConfig{
		User:         keyfuncs.Const("ann"),
		Resource:     keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Query("order")),
		Transactions: true,
	})
	require.NoError(t, err)
	return db, httplock.Wrap(guard)
}

func TestRetryAfterARollbackDependsOnTheFirstStatus(t *testing.T) {
	t.Parallel()
	db, guarded := transactionalPayments(t, "CREATE TABLE orders (id text PRIMARY KEY); CREATE TABLE charges (order_id text UNIQUE REFERENCES orders)")

	for first, retry := range map[int]int{400: 400, 402: 402, 404: 404, 410: 410, 422: 422, 409: 201, 429: 201, 503: 201} {
		order := strconv.Itoa(first)
		pay := guarded(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			saved, err := chargeAndSave(r.Context(), db, order)
			if err != nil {
				w.WriteHeader(first)
				return
			}
			saved.Send(w)
		}))

		// The first attempt rolls back, because its order does not exist yet.
		require.Equal(t, first, call(pay, "POST /pay?order="+order, firstOperation).Code)
		_, err := db.Exec(t.Context(), "INSERT INTO orders VALUES ($1)", order)
		require.NoError(t, err)
		require.Equal(t, retry, call(pay, "POST /pay?order="+order, firstOperation).Code)
	}
}
