// This is the frame of a service that consists of the manual's samples. buildSampleService replaces each
// comment "sample: PAGE TEXT" with the Go block of that page that contains the text.
package main

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net/http"
	"net/netip"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"github.com/gin-gonic/gin"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/inspect"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// sample: guides/double-clicks.md type shop struct

// sample: operation/deployment.md func serveUntilSignal

func main() {
	check(run())
}

func run() error {
	db, err := sql.Open("pgx", os.Getenv("DATABASE_URL"))
	check(err)
	charge := func(ctx context.Context, order int64, _ string) error { return callProvider(ctx, fmt.Sprint(order)) }
	s := &shop{db: db, charge: charge}

	rdb := redis.NewClient(&redis.Options{Addr: os.Getenv("REDIS_ADDR")})
	locks, err := redsynclock.New(rdb)
	check(err)

	var background sync.WaitGroup
	mux := http.NewServeMux()
	// sample: guides/double-clicks.md http.HandlerFunc(s.pay)
	// sample: operation/inspector.md inspect.New
	mux.Handle("/gin/", http.StripPrefix("/gin", s.ginRoutes(locks, key)))
	mux.Handle("POST /exports/{user}", s.startExport(locks, &background))
	mux.HandleFunc("/address", writeClientAddress)

	srv := &http.Server{Addr: os.Getenv("ADDR"), Handler: logArrivals(mux)}
	log.Print("serving on ", srv.Addr)
	return serveUntilSignal(srv, &background, locks, rdb)
}

// ginRoutes has the payment of a service whose middleware commits after the handler.
func (s *shop) ginRoutes(locks lock.Locker, key keyfuncs.Func) http.Handler {
	transaction := func(c *gin.Context) {
		tx, err := s.db.Begin()
		check(err)
		c.Set("tx", tx)
		c.Next()

		time.Sleep(300 * time.Millisecond) // longer than the backoff of a waiting request
		check(tx.Commit())
	}

	pay := func(c *gin.Context) {
		ctx := c.Request.Context()
		tx := c.MustGet("tx").(*sql.Tx)

		var paid bool
		check(tx.QueryRowContext(ctx, "SELECT paid FROM orders WHERE id = $1", c.Param("order")).Scan(&paid))
		if !paid {
			check(callProvider(ctx, c.Param("order")))
			_, err := tx.ExecContext(ctx, "UPDATE orders SET paid = true WHERE id = $1", c.Param("order"))
			check(err)
		}
		c.String(http.StatusOK, "paid\n")
	}

	router := gin.New()
	router.Use(gin.Logger(), gin.Recovery(), ginlock.QuietAborts())
	// sample: guides/double-clicks.md router.Use(transaction)
	return router
}

func (s *shop) startExport(locks lock.Locker, background *sync.WaitGroup) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		userID := r.PathValue("user")
		export := func(ctx context.Context) error {
			if err := callProvider(ctx, userID); err != nil {
				return err
			}

			time.Sleep(1500 * time.Millisecond) // outlasts the payments, and the next poll of Shutdown
			_, err := s.db.ExecContext(ctx, "INSERT INTO exports VALUES ($1)", userID)
			return err
		}

		// sample: guides/jobs.md your export is already running
	}
}

// callProvider calls the test's server, which counts the calls for each ID and decides when they end.
func callProvider(ctx context.Context, id string) error {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, os.Getenv("PROVIDER_URL")+"/"+id, nil)
	check(err)

	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

func writeClientAddress(w http.ResponseWriter, r *http.Request) {
	proxy := netip.MustParsePrefix("127.0.0.1/32")
	address, err := keyfuncs.RemoteIP(proxy)(r)
	check(err)
	fmt.Fprint(w, address)
}

func logArrivals(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		log.Print("received ", r.URL.Path)
		next.ServeHTTP(w, r)
	})
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
