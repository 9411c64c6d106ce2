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
	"github.com/jackc/pgx/v5/pgxpool"
	webhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"github.com/reqlock/reqlock/browser"
	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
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
	s := service{pool}
	if len(os.Args) > 1 {
		check(s.repair(ctx, locks, os.Args[1:]))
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
	router.POST("/orders/:order/pay", authenticate, ginlock.Wrap(payments), s.pay)
	router.POST("/orders/:order/refund", authenticate, ginlock.Wrap(refunds), s.refund)
	router.POST("/webhooks", ginlock.Wrap(events), s.receive)
	serve(router)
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
