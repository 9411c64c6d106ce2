package main

import (
	"cmp"
	"context"
	_ "embed"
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
	webhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"github.com/reqlock/reqlock/browser"
	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

//go:embed index.html
var page []byte

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	pool := must(pgxpool.New(context.Background(), os.Getenv("DATABASE_URL")))
	defer pool.Close()
	check(pglock.Migrate(ctx, pool))
	locks := must(pglock.New(pool))
	defer locks.Close()
	if len(os.Args) > 1 {
		check(repair(ctx, locks, os.Args[1:]))
		return
	}

	user := ginlock.Value("user")
	order := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.PathValue("order"))
	payments := must(preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: order, Transactions: true}))
	refunds := must(preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: order}))
	sender := must(webhooks.NewWebhook(os.Getenv("WEBHOOK_SECRET")))
	events := must(preset.Webhook(locks, preset.WebhookConfig{
		Source: "provider", EventID: keyfuncs.Header("Webhook-Id"), Transactions: true,
		Verify: func(r *http.Request, body []byte) error { return sender.Verify(body, r.Header) },
	}))

	gin.SetMode(gin.ReleaseMode)
	router := gin.New()
	router.Use(gin.Recovery(), ginlock.QuietAborts())
	router.GET("/", func(c *gin.Context) { c.Data(http.StatusOK, "text/html; charset=utf-8", page) })
	router.GET("/reqlock.js", gin.WrapF(browser.ServeScript))
	router.POST("/orders/:order/pay", authenticate, ginlock.Wrap(payments), transact(pool, pay))
	router.POST("/orders/:order/refund", authenticate, ginlock.Wrap(refunds), refund)
	router.POST("/webhooks", ginlock.Wrap(events), transact(pool, receive))
	serve(router)
}

type action func(context.Context, *gin.Context, pgx.Tx) (status int, body gin.H, err error)

// transact commits an action's changes together with its response.
func transact(pool *pgxpool.Pool, act action) gin.HandlerFunc {
	return func(c *gin.Context) {
		ctx := c.Request.Context()
		tx, err := pool.Begin(ctx)
		if failed(c, err) {
			return
		}
		defer tx.Rollback(ctx)
		status, body, err := act(ctx, c, tx)
		if failed(c, err) {
			return
		}
		saved, err := replay.SaveJSON(ctx, pglock.Tx(tx), status, body)
		// A cancelled COMMIT skips the synchronous standby, so a failover could lose a confirmed payment.
		if !failed(c, err) && !failed(c, tx.Commit(context.WithoutCancel(ctx))) {
			saved.Send(c.Writer)
		}
	}
}

func failed(c *gin.Context, err error) bool {
	if err != nil {
		log.Print(err)
		c.JSON(http.StatusServiceUnavailable, gin.H{"error": "try again"})
	}
	return err != nil
}

func pay(ctx context.Context, c *gin.Context, tx pgx.Tx) (int, gin.H, error) {
	order := c.Param("order")
	var paid bool
	switch err := tx.QueryRow(ctx, "SELECT paid FROM orders WHERE id = $1", order).Scan(&paid); {
	case errors.Is(err, pgx.ErrNoRows):
		return http.StatusNotFound, gin.H{"error": "unknown order"}, nil
	case err != nil:
		return 0, nil, err
	case paid:
		return http.StatusGone, gin.H{"error": "already paid"}, nil
	}
	if err := callProvider(ctx, "charge", order); err != nil {
		return 0, nil, err
	}
	_, err := tx.Exec(ctx, "UPDATE orders SET paid = true WHERE id = $1", order)
	return http.StatusCreated, gin.H{"paid": order}, err
}

// refund only asks the provider, which checks the charge and then sends a webhook.
func refund(c *gin.Context) {
	if !failed(c, callProvider(c.Request.Context(), "refund", c.Param("order"))) {
		c.Status(http.StatusAccepted)
	}
}

// callProvider simulates your provider. Send operation as its idempotency key.
func callProvider(ctx context.Context, call, order string) error {
	operation, _ := replay.OperationID(ctx)
	log.Printf("provider: %s %q %s", call, order, operation)
	time.Sleep(2 * time.Second)
	return nil
}

func receive(ctx context.Context, c *gin.Context, tx pgx.Tx) (int, gin.H, error) {
	var event struct{ Type, Order string }
	err := c.ShouldBindJSON(&event)
	if err == nil && event.Type == "refunded" {
		_, err = tx.Exec(ctx, "INSERT INTO refunds VALUES ($1)", event.Order)
	}
	return http.StatusOK, gin.H{}, err
}

func repair(ctx context.Context, locks *pglock.Locker, args []string) error {
	recorder := must(replay.For(locks, 24*time.Hour))
	switch {
	case len(args) == 3 && args[0] == "resolve":
		return recorder.Resolve(ctx, locks, args[1], args[2], replay.Response{Status: http.StatusAccepted})
	case len(args) == 3 && args[0] == "allow-retry":
		return recorder.AllowRetry(ctx, locks, args[1], args[2])
	}
	return errors.New("usage: payments [resolve|allow-retry KEY OPERATION]")
}

// authenticate accepts two fixed tokens. Replace it, and check access to the order.
func authenticate(c *gin.Context) {
	users := map[string]string{"Bearer ann-token": "ann", "Bearer bob-token": "bob"}
	if user, ok := users[c.GetHeader("Authorization")]; ok {
		c.Set("user", user)
	} else {
		c.AbortWithStatus(http.StatusUnauthorized)
	}
}

// serve finishes running requests after SIGINT or SIGTERM.
func serve(router http.Handler) {
	srv := &http.Server{Addr: cmp.Or(os.Getenv("ADDR"), "localhost:8080"), Handler: router, ReadTimeout: time.Minute}
	signalled, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	go func() {
		if err := srv.ListenAndServe(); !errors.Is(err, http.ErrServerClosed) {
			log.Fatal(err)
		}
	}()
	log.Print("serving on ", srv.Addr)
	<-signalled.Done()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	check(srv.Shutdown(ctx))
}

func must[T any](v T, err error) T {
	check(err)
	return v
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
