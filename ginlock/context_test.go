package ginlock_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/replay"
)

// keyTx is a transaction that remembers the key of its write.
type keyTx struct{ key string }

func (*keyTx) Rollback(context.Context) error { return nil }

func (tx *keyTx) Write(_ context.Context, _ records.Store, w records.TxWrite) error {
	tx.key = w.ID.Key
	return nil
}

func TestLookUpsAcceptGinsContext(t *testing.T) {
	budget := quota.New(nil, user, func(*http.Request) []quota.Limit { return []quota.Limit{quota.Tokens(1e6, time.Hour)} })
	recorder := replay.NewWithStore(struct{ records.Store }{}, time.Hour) // The store is unused without an Idempotency-Key.
	router := gin.New()
	router.POST("/", ginlock.New(memlock.New(), user, middleware.WithQuota(budget), middleware.WithReplay(recorder)), func(c *gin.Context) {
		for name, ctx := range map[string]context.Context{"c": c, "copy": c.Copy(), "child": context.WithoutCancel(c)} {
			_, ok := lock.From(ctx)
			assert.True(t, ok, "lease in %s", name)
			_, ok = quota.From(ctx)
			assert.True(t, ok, "reservation in %s", name)
			var tx keyTx
			assert.NoError(t, replay.Save(ctx, &tx, replay.Response{Status: http.StatusCreated}), name)
			assert.Equal(t, "u1", tx.key, name)
		}
		_, ok := lock.From(lock.NewContext(c, nil))
		assert.False(t, ok, "hidden lease")
		c.Status(http.StatusCreated)
	})
	w := httptest.NewRecorder()
	router.ServeHTTP(w, request(t, http.MethodPost, "/", ""))
	assert.Equal(t, http.StatusCreated, w.Code)
}

func TestMountedRouterReportsItsOwnRoute(t *testing.T) {
	var route, key string
	router := gin.New()
	router.POST("/orders/:id", ginlock.New(memlock.New(), keyfuncs.Pattern, middleware.WithObserver(func(ctx context.Context, e lock.Event) {
		if e, ok := e.(lock.Acquired); ok {
			route, key = middleware.Route(ctx), e.Key
		}
	})))
	mux := http.NewServeMux()
	mux.Handle("/", router)
	mux.ServeHTTP(httptest.NewRecorder(), request(t, http.MethodPost, "/orders/7", ""))
	assert.Equal(t, "/orders/:id", route)
	assert.Equal(t, "/", key, "released versions lock this key")
}
