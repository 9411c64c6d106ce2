// Payments is a gin service that charges each order once, with Stripe's SDK and PostgreSQL.
// Its guide is https://github.com/reqlock/reqlock/blob/main/docs/guides/payments.md.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/middleware/pglock"
)

// setUpDemo fills an empty configuration. It is nil if you have deleted demo.go.
var setUpDemo func(*config) (stop func(), err error)

func main() {
	cfg, err := readConfig()
	if err != nil {
		log.Fatal(err)
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // A second signal ends the process immediately.
	if err := run(ctx, cfg); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, cfg config) error {
	listener, err := net.Listen("tcp", cfg.addr)
	if err != nil {
		return fmt.Errorf("%w; set ADDR to another address", err)
	}
	defer listener.Close()
	cfg.addr = listener.Addr().String()
	if setUpDemo != nil {
		stop, err := setUpDemo(&cfg)
		if err != nil {
			return err
		}
		defer stop()
	}
	page, err := cfg.page()
	if err := errors.Join(cfg.validate(), err); err != nil {
		return err
	}

	db, err := openDatabase(ctx, cfg.databaseURL)
	if err != nil {
		return fmt.Errorf("DATABASE_URL: %w", err)
	}
	defer db.Close()
	if err := prepareDatabase(ctx, db); err != nil {
		return err
	}
	locks, err := pglock.New(db)
	if err != nil {
		return err
	}
	defer locks.Close()

	s := &service{db: db, provider: newProvider(cfg), page: page, webhookSecret: cfg.webhookSecret}
	router, err := s.routes(cfg, locks)
	if err != nil {
		return err
	}
	return serve(ctx, listener, router)
}

// prepareDatabase creates reqlock's tables, and checks that the service's own table exists.
func prepareDatabase(ctx context.Context, db *pgxpool.Pool) error {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	if err := pglock.Migrate(ctx, db); err != nil {
		return err
	}
	if _, err := db.Exec(ctx, selectOrder, nil); err != nil { // NULL suits every type of ID.
		return fmt.Errorf("the database needs the table of schema.sql: %w", err)
	}
	return nil
}

// serve runs until ctx is cancelled, and then finishes the running requests.
func serve(ctx context.Context, listener net.Listener, router http.Handler) error {
	srv := &http.Server{Handler: router, ReadTimeout: time.Minute}
	failure := make(chan error, 1)
	go func() { failure <- srv.Serve(listener) }()
	log.Printf("serving on http://%s", listener.Addr())
	select {
	case err := <-failure:
		return err
	case <-ctx.Done():
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	return srv.Shutdown(ctx)
}
