package pglock_test

import (
	"context"
	"errors"
	"log"
	"net/http"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// This server commits each charge together with its response, so a retry with the same
// Idempotency-Key gets that response. The unique order rejects a request with a new Idempotency-Key.
// The server needs a database in DATABASE_URL with this table:
//
//	CREATE TABLE charges (id bigserial PRIMARY KEY, order_id bigint NOT NULL UNIQUE);
func Example() {
	ctx := context.Background()
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer pool.Close()
	if err := pglock.Migrate(ctx, pool); err != nil {
		log.Fatal(err)
	}

	locks, err := pglock.New(pool)
	if err != nil {
		log.Fatal(err)
	}
	defer locks.Close()

	recorder, err := replay.For(locks, 24*time.Hour, replay.WithTransactions())
	if err != nil {
		log.Fatal(err)
	}

	charge := func(ctx context.Context, order string) (saved replay.Response, err error) {
		tx, err := pool.Begin(ctx)
		if err != nil {
			return saved, err
		}
		defer tx.Rollback(ctx)

		var id int64
		const insert = "INSERT INTO charges (order_id) VALUES ($1) ON CONFLICT DO NOTHING RETURNING id"
		if err := tx.QueryRow(ctx, insert, order).Scan(&id); err != nil {
			return saved, err
		}

		if saved, err = replay.SaveJSON(ctx, pglock.Tx(tx), http.StatusCreated, map[string]int64{"charge": id}); err != nil {
			return saved, err
		}
		return saved, tx.Commit(context.WithoutCancel(ctx)) // a cancelled COMMIT does not wait for a standby
	}

	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(keyfuncs.PathValue("order")))
	user := keyfuncs.Header("X-User-ID") // in a real service, the authenticated user
	guarded := httplock.New(locks, key, middleware.WithReplay(recorder), middleware.WithCaller(user))
	http.Handle("POST /orders/{order}/pay", guarded(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		saved, err := charge(r.Context(), r.PathValue("order"))
		switch {
		case errors.Is(err, pgx.ErrNoRows):
			http.Error(w, "already paid", http.StatusGone)
		case err != nil:
			log.Print(err)
			http.Error(w, "try again", http.StatusServiceUnavailable)
		default:
			saved.Send(w)
		}
	})))
	log.Print(http.ListenAndServe("localhost:8080", nil))
}
