package docstest_test

import (
	"context"
	"net/http"
	"os"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/pglock"
)

// This file compiles the code of docs/operation/postgres.md.

var _ = serveWithPostgres

func serveWithPostgres(ctx context.Context, mux *http.ServeMux, payHandler http.Handler) error {
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		return err
	}
	defer pool.Close()
	if err := pglock.Migrate(ctx, pool); err != nil {
		return err
	}
	locks, err := pglock.New(pool)
	if err != nil {
		return err
	}
	defer locks.Close()

	guard := httplock.New(locks, keyfuncs.PathValue("order"))
	mux.Handle("POST /orders/{order}/pay", guard(payHandler))
	return http.ListenAndServe("localhost:8080", mux)
}
