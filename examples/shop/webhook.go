package main

import (
	"context"
	"crypto/subtle"
	"errors"
	"net/http"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5"

	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// An event is a message from the payment provider.
type event struct {
	Type   string `json:"type"`
	Charge int64  `json:"charge"`
}

// newWebhookGuard returns the guard for a provider that sends a shared token. If your provider
// signs its deliveries, call its library in Verify.
func newWebhookGuard(locks lock.Locker, token string) (*middleware.Guard, error) {
	return preset.Webhook(locks, preset.WebhookConfig{
		Source: "provider", EventID: keyfuncs.JSON("id"), Transactions: true,
		Verify: func(r *http.Request, _ []byte) error {
			if subtle.ConstantTimeCompare([]byte(r.Header.Get("Authorization")), []byte("Bearer "+token)) != 1 {
				return errors.New("the token is wrong")
			}
			return nil
		},
	})
}

// receive records a refund, and acknowledges all other events.
func (s *shop) receive(c *gin.Context) {
	var e event
	if err := c.ShouldBindJSON(&e); err != nil {
		c.JSON(http.StatusBadRequest, gin.H{"error": "the event is invalid"})
		return
	}

	ctx := c.Request.Context()
	var saved replay.Response
	err := s.transact(ctx, func(tx pgx.Tx) (err error) {
		if e.Type == "charge.refunded" {
			if err := insertRefund(ctx, tx, e.Charge); err != nil {
				return err
			}
		}
		saved, err = replay.SaveJSON(ctx, pglock.Tx(tx), http.StatusOK, gin.H{"received": true})
		return err
	})
	if err != nil {
		writeError(c, err) // the provider's next delivery runs this handler again
		return
	}

	saved.Send(c.Writer)
}

// insertRefund returns pgx.ErrNoRows if the charge does not exist.
func insertRefund(ctx context.Context, tx pgx.Tx, charge int64) error {
	const sql = "INSERT INTO reqlock_shop.refunds (charge_id) SELECT id FROM reqlock_shop.charges WHERE id = $1 RETURNING id"
	return tx.QueryRow(ctx, sql, charge).Scan(new(int64))
}
