// Consumers is a queue consumer for the test in this directory. Its arguments are the database URL
// and the listen address. POST /{message} delivers a message, and the status 200 acknowledges it.
// The consumer inserts one row for each message, and has no protection of its own against duplicates.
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

	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/pglock"
)

const ttl = 500 * time.Millisecond

func main() {
	pool := must(pgxpool.New(context.Background(), os.Args[1]))
	runner := must(once.New(must(pglock.New(pool)), "messages", time.Hour, once.WithTransactions(), once.WithTTL(ttl)))
	http.HandleFunc("POST /{message}", func(w http.ResponseWriter, r *http.Request) {
		message := r.PathValue("message")
		row, _, err := once.Do(r.Context(), runner, message, func(ctx context.Context) (int, error) {
			return insert(context.WithoutCancel(ctx), pool, message) // so that only Save can stop a stale holder
		})
		if err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		fmt.Fprint(w, row)
	})
	listener := must(net.Listen("tcp", os.Args[2]))
	fmt.Println("listening")
	log.Fatal(http.Serve(listener, nil))
}

func insert(ctx context.Context, pool *pgxpool.Pool, message string) (row int, err error) {
	defer inviteFault()
	err = pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
		defer inviteFault()
		if err := tx.QueryRow(ctx, "INSERT INTO processed (message) VALUES ($1) RETURNING id", message).Scan(&row); err != nil {
			return err
		}
		inviteFault()
		return once.Save(ctx, pglock.Tx(tx), row)
	})
	if err != nil {
		log.Print(err)
	}
	return row, err
}

// inviteFault sleeps, so that a kill or a pause is likely to hit this point.
func inviteFault() { time.Sleep(rand.N(10 * time.Millisecond)) }

func must[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}
