package main

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"strconv"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// A protection is a way to handle concurrent requests.
type protection string

const (
	unprotected protection = "none"
	optimistic  protection = "optimistic"
	guarded     protection = "reqlock"
)

var protections = []protection{unprotected, optimistic, guarded}

// workTime simulates the work between reading and writing a row, such as a fraud check.
const workTime = 5 * time.Millisecond

var (
	errSoldOut     = errors.New("the item is sold out")
	errAlreadyPaid = errors.New("the order is already paid")
	errConflict    = errors.New("another request changed the row; try again")
)

type shop struct {
	pool       *pgxpool.Pool
	protection protection
}

type receipt struct {
	Order  int64 `json:"order"`
	Charge int64 `json:"charge,omitempty"`
}

// An action reads a row, decides, and writes the row. It is not safe without protection.
type action func(ctx context.Context, tx pgx.Tx, id int64) (receipt, error)

func (s *shop) buy(ctx context.Context, tx pgx.Tx, item int64) (r receipt, err error) {
	var stock, version int
	if err := tx.QueryRow(ctx, "SELECT stock, version FROM reqlock_shop.items WHERE id = $1", item).Scan(&stock, &version); err != nil {
		return r, err
	}
	if stock == 0 {
		return r, errSoldOut
	}
	time.Sleep(workTime)
	if err := s.update(ctx, tx, "UPDATE reqlock_shop.items SET stock = $1, version = version + 1 WHERE id = $2", stock-1, item, version); err != nil {
		return r, err
	}
	err = tx.QueryRow(ctx, "INSERT INTO reqlock_shop.orders (item_id) VALUES ($1) RETURNING id", item).Scan(&r.Order)
	return r, err
}

func (s *shop) pay(ctx context.Context, tx pgx.Tx, order int64) (r receipt, err error) {
	var paid bool
	var version int
	if err := tx.QueryRow(ctx, "SELECT paid, version FROM reqlock_shop.orders WHERE id = $1", order).Scan(&paid, &version); err != nil {
		return r, err
	}
	if paid {
		return r, errAlreadyPaid
	}
	time.Sleep(workTime)
	if err := s.update(ctx, tx, "UPDATE reqlock_shop.orders SET paid = $1, version = version + 1 WHERE id = $2", true, order, version); err != nil {
		return r, err
	}
	err = tx.QueryRow(ctx, "INSERT INTO reqlock_shop.charges (order_id) VALUES ($1) RETURNING order_id, id", order).Scan(&r.Order, &r.Charge)
	return r, err
}

// update runs an UPDATE. With optimistic protection, the row must still have the version.
func (s *shop) update(ctx context.Context, tx pgx.Tx, sql string, value any, id int64, version int) error {
	args := []any{value, id}
	if s.protection == optimistic {
		sql += " AND version = $3"
		args = append(args, version)
	}
	result, err := tx.Exec(ctx, sql, args...)
	if err == nil && result.RowsAffected() == 0 {
		return errConflict
	}
	return err
}

// transact runs f in a transaction, and commits it unless f fails.
func (s *shop) transact(ctx context.Context, f func(pgx.Tx) error) error {
	tx, err := s.pool.Begin(ctx)
	if err != nil {
		return err
	}
	defer tx.Rollback(ctx) // does nothing after the commit
	if err := f(tx); err != nil {
		return err
	}

	// A cancelled COMMIT stops waiting for a synchronous standby, so a retry could get a receipt
	// that a failover loses. The timeout frees the item for other buyers if the database goes silent.
	commitCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
	defer cancel()
	return tx.Commit(commitCtx)
}

// handle returns a handler that runs act in one transaction.
func (s *shop) handle(act action) gin.HandlerFunc {
	return func(c *gin.Context) {
		ctx := c.Request.Context()
		var result receipt
		var saved replay.Response
		err := s.transact(ctx, func(tx pgx.Tx) (err error) {
			result, err = act(ctx, tx, c.GetInt64("id"))
			if err == nil && s.protection == guarded {
				saved, err = replay.SaveJSON(ctx, pglock.Tx(tx), http.StatusCreated, result)
			}
			return err
		})

		switch {
		case err != nil:
			writeError(c, err)
		case s.protection == guarded:
			saved.Send(c.Writer)
		default:
			c.JSON(http.StatusCreated, result)
		}
	}
}

// parseID runs before the guard, so that "7" and "07" get the same lock.
func parseID(c *gin.Context) {
	id, err := strconv.ParseInt(c.Param("id"), 10, 64)
	if err != nil {
		c.AbortWithStatusJSON(http.StatusBadRequest, gin.H{"error": "the ID must be an integer"})
		return
	}
	c.Set("id", id)
}

func writeError(c *gin.Context, err error) {
	switch {
	case errors.Is(err, pgx.ErrNoRows):
		c.JSON(http.StatusNotFound, gin.H{"error": "the ID does not exist"})
	case errors.Is(err, errSoldOut), errors.Is(err, errAlreadyPaid):
		c.JSON(http.StatusGone, gin.H{"error": err.Error()})
	case errors.Is(err, errConflict):
		c.JSON(http.StatusConflict, gin.H{"error": err.Error()})
	default:
		if !errors.Is(err, context.Canceled) {
			slog.Error("transaction failed", "route", c.FullPath(), "err", err)
		}
		c.JSON(http.StatusServiceUnavailable, gin.H{"error": "try again with the same Idempotency-Key"})
	}
}
