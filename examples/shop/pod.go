package main

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// A pod is one HTTP server of the shop. Pods share only the database.
type pod struct {
	url     string
	closers []func()
}

// startPod starts a pod. If webhookToken is empty, the pod has no webhook route.
func startPod(ctx context.Context, db, address string, mode protection, webhookToken string) (*pod, error) {
	pool, err := pgxpool.New(ctx, db)
	if err != nil {
		return nil, err
	}
	p := &pod{closers: []func(){pool.Close}}
	router, err := p.routes(&shop{pool: pool, protection: mode}, webhookToken)
	if err == nil {
		err = p.listen(address, router)
	}
	if err != nil {
		p.close()
		return nil, err
	}
	return p, nil
}

func (p *pod) routes(s *shop, webhookToken string) (http.Handler, error) {
	router := gin.New()
	router.Use(gin.Recovery(), ginlock.QuietAborts())
	items := router.Group("/items/:id", parseID)
	orders := router.Group("/orders/:id", parseID)

	if s.protection == guarded {
		locks, err := pglock.New(s.pool, pglock.WithSchema(schema))
		if err != nil {
			return nil, err
		}
		p.closers = append(p.closers, func() { _ = locks.Close() })

		// preset.Payments does not fit, because the shop has no login and its Idempotency-Key is optional.
		recorder, err := replay.For(locks, 24*time.Hour, replay.WithTransactions())
		if err != nil {
			return nil, err
		}
		options := []middleware.Option{
			middleware.WithWait(10 * time.Second),
			middleware.WithMaxHold(time.Minute), // A query without a reply does not keep the item locked.
			middleware.WithReplay(recorder),
		}
		items.Use(ginlock.New(locks, keyfuncs.Join(keyfuncs.Const("item"), ginlock.Value("id")), options...))
		orders.Use(ginlock.New(locks, keyfuncs.Join(keyfuncs.Const("order"), ginlock.Value("id")), options...))

		if webhookToken != "" {
			guard, err := newWebhookGuard(locks, webhookToken)
			if err != nil {
				return nil, err
			}
			router.POST("/webhooks/provider", ginlock.Wrap(guard), s.receive)
		}
	}

	items.POST("/buy", s.handle(s.buy))
	orders.POST("/pay", s.handle(s.pay))
	return router, nil
}

func (p *pod) listen(address string, handler http.Handler) error {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}

	server := &http.Server{Handler: handler, ReadTimeout: 30 * time.Second}
	go func() {
		if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
			slog.Error("the server stopped", "err", err)
		}
	}()

	p.url = "http://" + listener.Addr().String()
	p.closers = append(p.closers, func() {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		if server.Shutdown(ctx) != nil {
			_ = server.Close()
		}
	})
	return nil
}

func (p *pod) close() {
	for _, f := range slices.Backward(p.closers) {
		f()
	}
}
