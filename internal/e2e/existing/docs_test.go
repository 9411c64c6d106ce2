package existing_test

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httputil"
	"net/url"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// This file holds the recipes that docs/guides/migration.md shows.

func addTransfers(router *gin.Engine, locks lock.Locker, user keyfuncs.Func, transfer gin.HandlerFunc) error {
	guard, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: keyfuncs.Join(keyfuncs.Const("transfer"), user)})
	if err != nil {
		return err
	}
	account := keyfuncs.Const("account")
	first, second := keyfuncs.Sorted(keyfuncs.Join(account, user), keyfuncs.Join(account, keyfuncs.JSON("to")))
	router.POST("/transfers", ginlock.Wrap(guard), ginlock.New(locks, first), ginlock.New(locks, second), transfer)
	return nil
}

func addUnkeyed(router *gin.Engine, locks lock.Locker, key, user keyfuncs.Func, withdraw gin.HandlerFunc) error {
	recorder, err := replay.For(locks, 24*time.Hour, replay.WithUnkeyed(10*time.Second))
	if err != nil {
		return err
	}
	router.POST("/withdrawals", ginlock.New(locks, key, middleware.WithReplay(recorder), middleware.WithCaller(user)), withdraw)
	return nil
}

func envelopeGuard(locks lock.Locker, key keyfuncs.Func) (gin.HandlerFunc, error) {
	recorder, err := replay.For(locks, 24*time.Hour, replay.WithStorable(func(r replay.Response) bool {
		var body struct{ Code string }
		_ = json.Unmarshal(r.Body, &body) // An unreadable response is recorded.
		return replay.Storable(r) && body.Code != "try_again"
	}))
	if err != nil {
		return nil, err
	}
	deny := func(w http.ResponseWriter, _ *http.Request, d middleware.Denial) {
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(map[string]any{"code": d.Reason, "message": d.Detail})
	}
	guard := ginlock.New(locks, key, middleware.WithReplay(recorder), middleware.WithDeny(deny))
	return guard, nil
}

func addGateway(mux *http.ServeMux, upstream *url.URL, user keyfuncs.Func, budget *quota.Budget) {
	proxy := &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) { r.SetURL(upstream) },
		ModifyResponse: func(r *http.Response) error {
			r.Header.Del("Set-Cookie")
			return nil
		},
	}
	guard := httplock.New(lock.Open, user, middleware.WithQuota(budget), middleware.WithJoin(join.New(nil)))
	mux.Handle("POST /v1/", guard(proxy))
}

func shipOrder(ctx context.Context, locks lock.Locker, ship func(context.Context) error) error {
	lease, err := locks.Acquire(ctx, "order:42", lock.Options{Wait: time.Minute})
	if err != nil {
		return err
	}
	defer lease.Release(ctx)
	return ship(lease.Context())
}

func withOwnClient(addr, password string, serve func(lock.Locker)) error {
	client := redis.NewClient(&redis.Options{Addr: addr, Password: password}) // github.com/redis/go-redis/v9
	defer client.Close()
	locks, err := redsynclock.New(client, redsynclock.WithPrefix(""))
	if err != nil {
		return err
	}
	defer locks.Close()
	serve(locks)
	return nil
}
