package main

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strconv"
	"time"

	"github.com/zeromicro/go-zero/core/logc"
	"github.com/zeromicro/go-zero/core/proc"
	"github.com/zeromicro/go-zero/rest"
	"github.com/zeromicro/go-zero/rest/pathvar"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
)

// This file holds samples of docs/reference/routers.md.

func startGoZeroSample(server *rest.Server, locks lock.Locker, secret string, pay http.HandlerFunc) error {
	order := func(r *http.Request) (string, error) { return pathvar.Vars(r)["id"], nil }
	user := func(r *http.Request) (string, error) {
		id, _ := r.Context().Value("userId").(json.Number) // your numeric claim; go-zero drops "sub"
		return id.String(), nil
	}
	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(order))
	guard, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: key},
		middleware.WithMaxHold(time.Minute)) // above your slowest handler
	if err != nil {
		return err
	}

	guarded := rest.ToMiddleware(httplock.Wrap(guard))
	route := rest.Route{Method: http.MethodPost, Path: "/orders/:id", Handler: guarded(pay)}
	server.AddRoute(route, rest.WithJwt(secret), rest.WithTimeout(0))
	proc.SetTimeToForceQuit(90 * time.Second) // Otherwise SIGTERM ends a payment after 5.5 s.
	server.StartWithOpts(func(s *http.Server) { s.ReadTimeout = 10 * time.Second })
	return nil
}

func writeError(w http.ResponseWriter, r *http.Request, err error) {
	if errors.Is(err, errDeclined) { // Add your other final errors, such as an unknown order.
		http.Error(w, "declined", http.StatusPaymentRequired)
		return
	}
	logc.Error(r.Context(), err)
	http.Error(w, "try again", http.StatusInternalServerError)
}

func (s *shop) payOrder(ctx context.Context, id int64) error {
	// A disconnect, or Kratos's timeout of 1 s, must not stop the payment halfway.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
	defer cancel()

	key := keyfuncs.Key("order", strconv.FormatInt(id, 10))
	return lock.Do(ctx, s.locks, key, lock.Options{Wait: 3 * time.Second}, func(ctx context.Context) error {
		return s.chargeIfUnpaid(ctx, id)
	})
}
