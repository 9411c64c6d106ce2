package docstest_test

import (
	"net/http"
	"testing"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
)

// This file compiles the README's fragments. Its program is examples/quickstart.

func sessionKey() keyfuncs.Func {
	key := keyfuncs.Join(keyfuncs.Header("X-User-ID"), keyfuncs.PathValue("session"))
	return key
}

func guardNetHTTPRoute(mux *http.ServeMux, locks lock.Locker, key keyfuncs.Func, send http.HandlerFunc) {
	guarded := httplock.New(locks, key)
	mux.Handle("POST /sessions/{session}/messages", guarded(http.HandlerFunc(send)))
}

func TestReadmeKeyHasTheUserAndTheSession(t *testing.T) {
	mux := http.NewServeMux()
	guardNetHTTPRoute(mux, memlock.New(), sessionKey(), writeKey)
	assert.Equal(t, "ann:1", call(mux, "POST /sessions/1/messages", asAnn).Body.String())
}

func _(router *gin.Engine, locks lock.Locker, authenticate, pay gin.HandlerFunc) error {
	order := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(keyfuncs.PathValue("order")))
	config := preset.PaymentsConfig{User: ginlock.Value("userID"), Resource: order}
	guard, err := preset.Payments(locks, config)
	if err != nil {
		return err
	}
	router.POST("/orders/:order/pay", authenticate, ginlock.Wrap(guard), pay)
	return nil
}
