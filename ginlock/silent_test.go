package ginlock_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// redeliver sends one event twice through the handlers, and returns the second response.
func redeliver(t *testing.T, handlers ...gin.HandlerFunc) (second *httptest.ResponseRecorder) {
	router := gin.New()
	router.POST("/", handlers...)
	for range 2 {
		second = httptest.NewRecorder()
		router.ServeHTTP(second, request(t, http.MethodPost, "/", `{"id":"1"}`))
	}
	return second
}

func TestWebhookThatWritesNothingRunsOnce(t *testing.T) {
	none := func(*gin.Context) {}
	setPlainValues := func(c *gin.Context) {
		for name, value := range map[string]any{"tenant": "acme", "attempt": 1, "rate": 0.5, "live": true, "id": uuid{1}, "start": time.Now(), "user": nil} {
			c.Set(name, value)
		}
	}

	for name, tt := range map[string]struct{ outer, inner gin.HandlerFunc }{
		"no values":           {none, none},
		"plain values":        {setPlainValues, none},
		"cached body":         {none, func(c *gin.Context) { assert.NoError(t, c.ShouldBindBodyWithJSON(new(any))) }},
		"inner guard":         {none, ginlock.New(memlock.New(), user)},
		"joining inner guard": {none, joining()},
	} {
		t.Run(name, func(t *testing.T) {
			runs := 0
			second := redeliver(t, tt.outer, ginlock.Wrap(webhookGuard(t)), tt.inner, func(*gin.Context) { runs++ })

			assert.Equal(t, 1, runs)
			assert.Equal(t, http.StatusOK, second.Code)
			assert.NotEmpty(t, second.Header().Get(replay.ReplayedHeader))
		})
	}
}

func TestWebhookThatLeavesAFailureToOuterMiddlewareRunsAgain(t *testing.T) {
	type failureKey struct{}
	failure := errors.New("the database is down")
	withFailure := func(c *gin.Context) *http.Request {
		return c.Request.WithContext(context.WithValue(c.Request.Context(), failureKey{}, failure))
	}

	for name, tt := range map[string]struct {
		result any // value that outer middleware sets first
		fail   gin.HandlerFunc
	}{
		"error":             {"ok", func(c *gin.Context) { _ = c.Error(failure) }},
		"abort":             {"ok", (*gin.Context).Abort},
		"header":            {"ok", func(c *gin.Context) { c.Header("X-Error", "database") }},
		"new value":         {"ok", func(c *gin.Context) { c.Set("code", 500) }},
		"changed value":     {"ok", func(c *gin.Context) { c.Set("result", "failed") }},
		"deleted value":     {"ok", func(c *gin.Context) { delete(c.Keys, "result") }},
		"pointer":           {new(error), func(c *gin.Context) { *c.MustGet("result").(*error) = failure }},
		"array of pointers": {[1]*error{new(error)}, func(c *gin.Context) { *c.MustGet("result").([1]*error)[0] = failure }},
		"map":               {gin.H{}, func(c *gin.Context) { c.MustGet("result").(gin.H)["error"] = failure }},
		"new request":       {"ok", func(c *gin.Context) { c.Request = withFailure(c) }},
		"changed request":   {"ok", func(c *gin.Context) { *c.Request = *withFailure(c) }},
	} {
		t.Run(name, func(t *testing.T) {
			reportFailure := func(c *gin.Context) {
				c.Set("result", tt.result)
				c.Next()
				c.String(http.StatusInternalServerError, "failed")
			}

			runs := 0
			second := redeliver(t, reportFailure, ginlock.Wrap(webhookGuard(t)), func(*gin.Context) { runs++ }, tt.fail)

			assert.Equal(t, 2, runs)
			assert.Equal(t, http.StatusInternalServerError, second.Code)
		})
	}
}
