package docstest_test

import (
	"net/http"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// These functions compile the code in docs/reference/transactions.md.

func _(locks *pglock.Locker, mux *http.ServeMux, payHandler http.Handler) error {
	recorder, err := replay.For(locks, 24*time.Hour, replay.WithTransactions())
	if err != nil {
		return err
	}
	guard := httplock.New(locks, keyfuncs.PathValue("order"), middleware.WithReplay(recorder))
	mux.Handle("POST /orders/{order}/pay", guard(payHandler))
	return nil
}

func _(pool *pgxpool.Pool, w http.ResponseWriter, r *http.Request) {
	ctx := r.Context() // in gin: c.Request.Context()
	var saved replay.Response
	err := pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
		var id int64
		err := tx.QueryRow(ctx, "INSERT INTO charges (order_id) VALUES ($1) RETURNING id", r.PathValue("order")).Scan(&id)
		if err != nil {
			return err
		}
		saved, err = replay.SaveJSON(ctx, pglock.Tx(tx), http.StatusCreated, map[string]int64{"charge": id})
		return err
	})
	if err != nil {
		http.Error(w, "try again", http.StatusServiceUnavailable)
		return
	}
	saved.Send(w) // in gin: saved.Send(c.Writer)
}
