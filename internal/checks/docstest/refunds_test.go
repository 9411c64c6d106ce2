package docstest_test

import (
	"context"
	"fmt"
	"net/http"
	"strconv"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/replay"
)

// This file checks the requirements of "Refunds" in docs/guides/payments.md.

const refundsSchema = `
	CREATE TABLE refunds (
		operation text PRIMARY KEY,
		order_id  text NOT NULL,
		amount    int NOT NULL CHECK (amount > 0),
		finished  boolean NOT NULL DEFAULT false
	);
	CREATE UNIQUE INDEX ON refunds (order_id) WHERE NOT finished`

// refundPart refunds a part of a payment of 100, and returns the response's status.
func refundPart(ctx context.Context, db *pgxpool.Pool, order string, amount int, refund func() error) int {
	operation, _ := replay.OperationID(ctx)
	const insert = `INSERT INTO refunds SELECT $1, $2, $3::int
		WHERE $3::int + (SELECT coalesce(sum(amount), 0) FROM refunds WHERE order_id = $2) <= 100
		ON CONFLICT DO NOTHING`
	inserted, err := db.Exec(ctx, insert, operation, order, amount)
	if err != nil {
		return http.StatusServiceUnavailable
	}
	if inserted.RowsAffected() == 0 {
		return http.StatusConflict
	}

	if err := refund(); err != nil {
		return http.StatusServiceUnavailable
	}
	if _, err := db.Exec(ctx, "UPDATE refunds SET finished = true WHERE operation = $1", operation); err != nil {
		return http.StatusServiceUnavailable
	}
	return http.StatusAccepted
}

func TestPartialRefundsHappenOnceAndStayWithinThePayment(t *testing.T) {
	t.Parallel()
	db, guarded := transactionalPayments(t, refundsSchema)

	var refunded []int // at the provider
	refund := func(idempotencyKey string, amount int, reply error) int {
		handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.WriteHeader(refundPart(r.Context(), db, "42", amount, func() error {
				refunded = append(refunded, amount)
				return reply
			}))
			fmt.Fprint(w, amount)
		})
		request := "POST /refunds?order=42&amount=" + strconv.Itoa(amount)
		return call(guarded(handler), request, sitetest.Set("Idempotency-Key", idempotencyKey)).Code
	}

	require.Equal(t, http.StatusAccepted, refund("a", 30, nil))
	require.Equal(t, http.StatusAccepted, refund("a", 30, nil))
	require.Equal(t, http.StatusAccepted, refund("b", 20, nil))
	require.Equal(t, http.StatusConflict, refund("too-much", 60, nil))

	require.Equal(t, http.StatusServiceUnavailable, refund("c", 10, context.DeadlineExceeded))
	require.Equal(t, http.StatusConflict, refund("c", 10, nil))
	require.Equal(t, http.StatusConflict, refund("second-tab", 10, nil))
	require.Equal(t, []int{30, 20, 10}, refunded)
}
