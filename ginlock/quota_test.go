package ginlock_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

func TestQuotaChargesAsWithNetHTTP(t *testing.T) {
	const limit, reserved = 1000, 1 + 10
	for name, tt := range map[string]struct {
		handler gin.HandlerFunc
		left    string
	}{
		"usage": {func(c *gin.Context) {
			c.JSON(200, gin.H{"choices": []gin.H{{"message": gin.H{"content": "hi"}}}, "usage": gin.H{"total_tokens": 7}})
		}, "982"},
		"error":                      {func(c *gin.Context) { c.JSON(500, gin.H{}) }, "989"},
		"status":                     {func(c *gin.Context) { c.AbortWithStatus(502) }, "989"},
		"error for outer middleware": {func(c *gin.Context) { _ = c.AbortWithError(500, errors.New("x")) }, "989"},
		"settled": {func(c *gin.Context) {
			r, ok := quota.From(c.Request.Context())
			require.True(t, ok)
			require.EqualValues(t, reserved, r.Tokens())
			require.NoError(t, r.Settle(c.Request.Context(), 100))
		}, "889"},
		"no usage": {func(c *gin.Context) { c.String(200, "done") }, "978"},
	} {
		t.Run(name, func(t *testing.T) {
			limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Tokens(limit, time.Hour)} }
			budget := quota.New(nil, keyfuncs.Const("user"), limits)
			router := gin.New()
			router.Use(ginlock.New(memlock.New(), keyfuncs.Const("key"), middleware.WithQuota(budget)))
			router.POST("/", tt.handler)

			var left string
			for range 2 { // The second response shows the charge for the first request.
				w := httptest.NewRecorder()
				router.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/", strings.NewReader(`{"max_tokens":10,"messages":[{"role":"user","content":"four"}]}`)))
				require.NotEqual(t, http.StatusTooManyRequests, w.Code)
				left = w.Header().Get("X-Ratelimit-Remaining-Tokens")
			}
			require.Equal(t, tt.left, left)
		})
	}
}
