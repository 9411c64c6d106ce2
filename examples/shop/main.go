// Shop sells items and takes payments, with its locks and responses in PostgreSQL.
// With -demo, it compares no protection, an optimistic version column and reqlock.
package main

import (
	"cmp"
	"context"
	"crypto/rand"
	_ "embed"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/examples/tempdb"
	"github.com/reqlock/reqlock/middleware/pglock"
)

const (
	schema       = "reqlock_shop"
	initialStock = 100
)

//go:embed schema.sql
var schemaSQL string

type config struct {
	db     string
	listen string
	demo   bool
}

func main() {
	var c config
	flag.StringVar(&c.db, "db", "", "PostgreSQL `URL` (default: start a temporary server)")
	flag.StringVar(&c.listen, "listen", "127.0.0.1:8080", "`address` of the shop; not used with -demo")
	flag.BoolVar(&c.demo, "demo", false, "compare three kinds of protection, and exit")
	flag.Parse()
	if flag.NArg() > 0 { // The argument can contain a password.
		fmt.Fprintln(os.Stderr, "shop: unexpected argument: pass the database with -db, in quotes if the value has spaces")
		os.Exit(2)
	}
	gin.SetMode(gin.ReleaseMode)

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, c, os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "shop:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, c config, out io.Writer) error {
	if c.db == "" {
		fmt.Fprintln(out, "Starting a temporary PostgreSQL.")
		url, stop, err := tempdb.Start()
		if err != nil {
			return fmt.Errorf("%w\nTo use an existing server, pass -db postgres://user:password@host/database", err)
		}
		defer stop()
		c.db = url
	}

	pool, err := openDatabase(ctx, c.db)
	if err != nil {
		return fmt.Errorf("-db: %w", err)
	}
	defer pool.Close()
	if err := migrate(ctx, pool); err != nil {
		return err
	}

	if c.demo {
		return runDemo(ctx, pool, out)
	}
	return serve(ctx, pool, c.listen, out)
}

func migrate(ctx context.Context, pool *pgxpool.Pool) error {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	if err := pglock.Migrate(ctx, pool, pglock.WithSchema(schema)); err != nil {
		return err
	}
	_, err := pool.Exec(ctx, schemaSQL)
	return err
}

func serve(ctx context.Context, pool *pgxpool.Pool, address string, out io.Writer) error {
	configured := os.Getenv("WEBHOOK_TOKEN")
	token := cmp.Or(configured, rand.Text())
	p, err := startPod(ctx, pool.Config().ConnString(), address, guarded, token)
	if err != nil {
		return err
	}
	defer p.close()
	item, err := addItem(ctx, pool)
	if err != nil {
		return err
	}
	if configured == "" {
		fmt.Fprintf(out, "Webhooks need this token: WEBHOOK_TOKEN=%s\n", token)
	}
	fmt.Fprintf(out, "Listening. Try: curl -i -X POST -H 'Idempotency-Key: a' %s/items/%d/buy\n", p.url, item)
	<-ctx.Done()
	return nil
}

func addItem(ctx context.Context, pool *pgxpool.Pool) (id int64, err error) {
	err = pool.QueryRow(ctx, "INSERT INTO reqlock_shop.items (stock) VALUES ($1) RETURNING id", initialStock).Scan(&id)
	return id, err
}
