// Payments is the program of docs/guides/payments.md.
package main

import (
	"cmp"
	"context"
	"errors"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

func main() {
	gin.SetMode(gin.ReleaseMode)
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	pool, err := pgxpool.New(context.Background(), os.Getenv("DATABASE_URL"))
	if err != nil {
		return err
	}
	defer pool.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	if err := pglock.Migrate(ctx, pool); err != nil {
		return err
	}
	locks, err := pglock.New(pool)
	if err != nil {
		return err
	}
	defer locks.Close() // runs after the server has shut down

	guard, err := preset.Payments(locks, preset.PaymentsConfig{
		User: ginlock.Value("user"), Resource: keyfuncs.PathValue("order"), Transactions: true,
	})
	if err != nil {
		return err
	}
	router := gin.New()
	router.Use(gin.Recovery())
	router.POST("/orders/:order/pay", authenticate, ginlock.Wrap(guard), pay(pool))
	return serve(router)
}

var errAlreadyPaid = errors.New("the order is already paid")

// pay commits the payment and its response together.
func pay(pool *pgxpool.Pool) gin.HandlerFunc {
	return func(c *gin.Context) {
		ctx := c.Request.Context()
		var saved replay.Response
		err := pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
			payment, err := charge(ctx, tx, c.Param("order"), c.GetString("user"))
			if err == nil {
				saved, err = replay.SaveJSON(ctx, pglock.Tx(tx), http.StatusCreated, gin.H{"payment": payment})
			}
			return err
		})
		switch {
		case err == nil:
			saved.Send(c.Writer)
		case errors.Is(err, pgx.ErrNoRows):
			c.JSON(http.StatusNotFound, gin.H{"error": "the order does not exist"})
		case errors.Is(err, errAlreadyPaid):
			c.JSON(http.StatusGone, gin.H{"error": errAlreadyPaid.Error()})
		default:
			log.Print("the payment failed: ", err)
			c.JSON(http.StatusServiceUnavailable, gin.H{"error": "try again with the same Idempotency-Key"})
		}
	}
}

// charge reads the order and then writes it. That is safe, because the guard holds the order's key.
func charge(ctx context.Context, tx pgx.Tx, order, user string) (payment int64, err error) {
	var cents int64
	var paid bool
	if err := tx.QueryRow(ctx, "SELECT cents, paid FROM orders WHERE id = $1", order).Scan(&cents, &paid); err != nil {
		return 0, err
	}
	if paid {
		return 0, errAlreadyPaid
	}
	if _, err := tx.Exec(ctx, "UPDATE orders SET paid = true WHERE id = $1", order); err != nil {
		return 0, err
	}
	err = tx.QueryRow(ctx, "INSERT INTO payments (order_id, payer, cents) VALUES ($1, $2, $3) RETURNING id", order, user, cents).Scan(&payment)
	return payment, err
}

// authenticate accepts two fixed tokens. Replace it with your own check.
func authenticate(c *gin.Context) {
	users := map[string]string{"Bearer ann-token": "ann", "Bearer bob-token": "bob"}
	user, ok := users[c.GetHeader("Authorization")]
	if !ok {
		c.AbortWithStatus(http.StatusUnauthorized)
		return
	}
	c.Set("user", user)
}

// serve runs until SIGINT or SIGTERM, and then waits for the running requests.
func serve(router http.Handler) error {
	srv := &http.Server{Addr: cmp.Or(os.Getenv("ADDR"), "localhost:8080"), Handler: router, ReadTimeout: time.Minute}
	signalled, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	failed := make(chan error, 1)
	go func() { failed <- srv.ListenAndServe() }()
	log.Print("serving on ", srv.Addr)
	select {
	case err := <-failed:
		return err
	case <-signalled.Done():
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	return srv.Shutdown(ctx)
}
