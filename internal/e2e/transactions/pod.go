// Command transactions is a pod whose tests check that pglock commits a response together with the
// handler's data, as docs/reference/transactions.md describes.
//
// Its arguments are the database URL and the listen address. POST /accounts/{account}/payments/{payment}
// inserts a charge and increments the account's balance. The handler has no protection of its own
// against duplicates or lost updates.
package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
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

const ttl = 500 * time.Millisecond

func main() {
	pool := must(pgxpool.New(context.Background(), os.Args[1]))
	recorder := replay.NewWithStore(must(pglock.NewStore(pool)), time.Hour, replay.WithTransactions())
	guard := httplock.New(must(pglock.New(pool)), keyfuncs.PathValue("account"),
		middleware.WithTTL(ttl), middleware.WithWait(ttl), middleware.WithReplay(recorder))
	http.Handle("POST /accounts/{account}/payments/{payment}", guard(payHandler(pool)))
	listener := must(net.Listen("tcp", os.Args[2]))
	fmt.Println("listening")
	log.Fatal(http.Serve(listener, nil))
}

func payHandler(pool *pgxpool.Pool) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		ctx := context.WithoutCancel(r.Context()) // so that only Save can stop a stale holder
		var saved replay.Response
		err := pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
			id, err := charge(ctx, tx, r.PathValue("account"), r.PathValue("payment"))
			if err != nil {
				return err
			}
			saved, err = replay.SaveJSON(ctx, pglock.Tx(tx), http.StatusCreated, id)
			inviteFault()
			return err
		})
		if err != nil {
			log.Print(err)
			http.Error(w, "the transaction failed", http.StatusInternalServerError)
			return
		}
		inviteFault()
		saved.Send(w)
	}
}

func charge(ctx context.Context, tx pgx.Tx, account, payment string) (id int, err error) {
	var balance int
	if err := tx.QueryRow(ctx, "SELECT balance FROM accounts WHERE id = $1", account).Scan(&balance); err != nil {
		return 0, err
	}
	inviteFault()
	if _, err := tx.Exec(ctx, "UPDATE accounts SET balance = $1 WHERE id = $2", balance+1, account); err != nil {
		return 0, err
	}
	err = tx.QueryRow(ctx, "INSERT INTO charges (payment) VALUES ($1) RETURNING id", payment).Scan(&id)
	return id, err
}

// inviteFault sleeps, so that a kill or a pause is likely to hit this point.
func inviteFault() { time.Sleep(rand.N(60 * time.Millisecond)) }

func must[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}
