package main

import (
	"context"
	"errors"
	"log"
	"net/http"
	"net/url"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/replay"
)

type service struct{ db *pgxpool.Pool }

func (s service) pay(c *gin.Context) {
	ctx, order, card := c.Request.Context(), c.Param("order"), c.PostForm("card")
	if card == "" {
		c.JSON(http.StatusBadRequest, gin.H{"error": "the card is missing"})
		return
	}
	operation, _ := replay.OperationID(ctx)
	paidBy, err := s.charge(ctx, operation, order, card)
	switch {
	case errors.Is(err, pgx.ErrNoRows):
		c.JSON(http.StatusNotFound, gin.H{"error": "unknown order"})
	case errors.Is(err, errDeclined):
		c.JSON(http.StatusPaymentRequired, gin.H{"error": "the card was declined"})
	case err != nil:
		failed(c, err)
	default:
		status, body := http.StatusCreated, gin.H{"paid": order}
		if paidBy != operation {
			status, body = http.StatusGone, gin.H{"error": "already paid"}
		}
		s.commit(c, status, body, func(tx pgx.Tx) error { return markPaid(ctx, tx, paidBy) })
	}
}

// markPaid can run repeatedly. Ship the order only if the UPDATE changes a row.
func markPaid(ctx context.Context, tx pgx.Tx, attempt string) error {
	_, err := tx.Exec(ctx, `UPDATE orders SET paid_by = $1
		WHERE id = (SELECT order_id FROM attempts WHERE id = $1) AND paid_by IS NULL`, attempt)
	return err
}

// refund calls a provider that has no idempotency keys, so it must never repeat the call.
func (s service) refund(c *gin.Context) {
	ctx, order := c.Request.Context(), c.Param("order")
	operation, _ := replay.OperationID(ctx)
	inserted, err := s.db.Exec(ctx, `INSERT INTO refunds
		SELECT id, $2 FROM orders WHERE id = $1 AND paid_by IS NOT NULL ON CONFLICT DO NOTHING`, order, operation)
	if failed(c, err) {
		return
	}
	if inserted.RowsAffected() == 0 {
		c.JSON(http.StatusConflict, gin.H{"error": "the order is not paid, or its refund was already requested"})
		return
	}
	err = callProvider(ctx, http.MethodPost, "/refunds", url.Values{"order": {order}}.Encode(), "", nil)
	switch {
	case errors.Is(err, errDeclined):
		err = s.deleteRefund(ctx, operation)
		if !failed(c, err) {
			c.JSON(http.StatusPaymentRequired, gin.H{"error": "the refund was declined"})
		}
	case err != nil:
		replay.MarkUnknown(ctx)
		failed(c, err)
	default:
		c.Status(http.StatusAccepted)
	}
}

func (s service) deleteRefund(ctx context.Context, operation string) error {
	_, err := s.db.Exec(ctx, "DELETE FROM refunds WHERE operation = $1 AND NOT confirmed", operation)
	return err
}

func (s service) repair(ctx context.Context, locks *pglock.Locker, args []string) error {
	recorder := must(replay.For(locks, 24*time.Hour))
	switch {
	case len(args) == 3 && args[0] == "resolve":
		return recorder.Resolve(ctx, locks, args[1], args[2], replay.Response{Status: http.StatusAccepted})
	case len(args) == 3 && args[0] == "allow-retry":
		err := recorder.AllowRetry(ctx, locks, args[1], args[2])
		var found *records.StateError
		if err == nil || (errors.As(err, &found) && found.State == records.Absent) { // The row outlives the record.
			return s.deleteRefund(ctx, args[2])
		}
		return err
	}
	return errors.New("usage: payments [resolve|allow-retry KEY OPERATION]")
}

func (s service) receive(c *gin.Context) {
	ctx := c.Request.Context()
	var event struct{ Type, Order, Attempt string }
	if failed(c, c.ShouldBindJSON(&event)) {
		return
	}
	s.commit(c, http.StatusOK, gin.H{}, func(tx pgx.Tx) (err error) {
		switch event.Type {
		case "charged":
			err = markPaid(ctx, tx, event.Attempt)
		case "refunded":
			_, err = tx.Exec(ctx, `INSERT INTO refunds VALUES ($1, NULL, true)
				ON CONFLICT (order_id) DO UPDATE SET confirmed = true`, event.Order)
		}
		return err
	})
}

// commit commits a change together with the response, and then sends the response.
func (s service) commit(c *gin.Context, status int, body gin.H, change func(pgx.Tx) error) {
	ctx := c.Request.Context()
	tx, err := s.db.Begin(ctx)
	if failed(c, err) {
		return
	}
	defer tx.Rollback(ctx)
	if failed(c, change(tx)) {
		return
	}
	saved, err := replay.SaveJSON(ctx, pglock.Tx(tx), status, body)
	// A cancelled COMMIT skips the synchronous standby, so a failover could lose a confirmed payment.
	if !failed(c, err) && !failed(c, tx.Commit(context.WithoutCancel(ctx))) {
		saved.Send(c.Writer)
	}
}

func failed(c *gin.Context, err error) bool {
	if err != nil {
		log.Print(err)
		c.JSON(http.StatusServiceUnavailable, gin.H{"error": "try again"})
	}
	return err != nil
}
