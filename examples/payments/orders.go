package main

import (
	"context"
	"errors"
	"strings"
	"unicode/utf8"

	"github.com/jackc/pgx/v5"
)

var errUnknownOrder = errors.New("unknown order")

// An order is a row of the table in schema.sql.
type order struct {
	id           string
	cents        int64
	paid         bool
	refunded     bool
	intent       string // empty before the first attempt to pay
	acknowledged bool
}

// closed reports whether every further payment must get 410. It is not enough that the order is paid,
// because the webhook can arrive before the payer's retry, and that retry must get 201.
func (o order) closed() bool {
	paidElsewhere := o.paid && o.intent == ""
	return o.acknowledged || o.refunded || paidElsewhere
}

const selectOrder = "SELECT cents, paid, refunded, coalesce(intent, ''), acknowledged FROM orders WHERE id = $1"

func (s *service) loadOrder(ctx context.Context, id string) (order, error) {
	if !utf8.ValidString(id) || strings.ContainsRune(id, 0) { // PostgreSQL rejects such text.
		return order{}, errUnknownOrder
	}
	o := order{id: id}
	err := s.db.QueryRow(ctx, selectOrder, id).Scan(&o.cents, &o.paid, &o.refunded, &o.intent, &o.acknowledged)
	if errors.Is(err, pgx.ErrNoRows) {
		return order{}, errUnknownOrder
	}
	return o, err
}

// storeIntent replaces o.intent, and returns the intent that the order has afterwards. If this process
// was paused and has lost the lock, another request can have stored an intent. That intent stays.
func (s *service) storeIntent(ctx context.Context, o order, intent string) (stored string, err error) {
	err = s.transact(ctx, func(tx pgx.Tx) error {
		return tx.QueryRow(ctx, `
			UPDATE orders SET intent = CASE WHEN intent IS NULL OR intent = $2 THEN $3 ELSE intent END
			WHERE id = $1 RETURNING intent`, o.id, o.intent, intent).Scan(&stored)
	})
	return stored, err
}

// markPaid records that an intent has succeeded. It can run repeatedly and concurrently.
func markPaid(ctx context.Context, tx pgx.Tx, intent string) error {
	changed, err := tx.Exec(ctx, "UPDATE orders SET paid = true WHERE intent = $1 AND NOT paid", intent)
	if err != nil || changed.RowsAffected() == 0 {
		return err
	}
	// Insert the shipment here, in tx, unless the order is refunded.
	return nil
}

// acknowledge is markPaid for the request that gets 201.
func acknowledge(ctx context.Context, tx pgx.Tx, intent string) error {
	if err := markPaid(ctx, tx, intent); err != nil {
		return err
	}
	_, err := tx.Exec(ctx, "UPDATE orders SET acknowledged = true WHERE intent = $1", intent)
	return err
}

func markRefunded(ctx context.Context, tx pgx.Tx, intent string) error {
	_, err := tx.Exec(ctx, "UPDATE orders SET refunded = true WHERE intent = $1", intent)
	return err
}

// transact runs work in a transaction.
func (s *service) transact(ctx context.Context, work func(pgx.Tx) error) error {
	// Without the timeout, a paused process would keep the order's row locked.
	tx, err := s.db.BeginTx(ctx, pgx.TxOptions{BeginQuery: "BEGIN; SET LOCAL idle_in_transaction_session_timeout = '10s'"})
	if err != nil {
		return err
	}
	defer tx.Rollback(ctx)
	if err := work(tx); err != nil {
		return err
	}
	// A cancelled COMMIT skips the synchronous standby, so a failover could lose a confirmed payment.
	return tx.Commit(context.WithoutCancel(ctx))
}
