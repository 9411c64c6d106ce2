package docstest_test

import (
	"net/http"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
)

// This file compiles the README's fragments. Its program is examples/quickstart.

var _ = guardNetHTTPRoute

func guardNetHTTPRoute(mux *http.ServeMux, locks lock.Locker, payHandler http.Handler) {
	guard := httplock.New(locks, keyfuncs.PathValue("order"))
	mux.Handle("POST /orders/{order}/pay", guard(payHandler))
}

func _(router *gin.Engine, locks lock.Locker, authenticate, pay gin.HandlerFunc) error {
	order := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.PathValue("order"))
	config := preset.PaymentsConfig{User: ginlock.Value("user"), Resource: order}
	guard, err := preset.Payments(locks, config)
	if err != nil {
		return err
	}
	router.POST("/orders/:order/pay", authenticate, ginlock.Wrap(guard), pay)
	return nil
}
