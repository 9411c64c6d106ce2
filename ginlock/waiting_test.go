package ginlock_test

import (
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// awaitGoroutine is middleware that runs the chain on a second goroutine, and waits for it.
func awaitGoroutine(c *gin.Context) {
	done := make(chan struct{})
	go func() {
		c.Next()
		close(done)
	}()
	<-done
}

func TestLateResponsePassesMiddlewareThatWaitsForItsGoroutine(t *testing.T) {
	timeOut := func(c *gin.Context) {
		ctx, cancel := context.WithTimeout(c.Request.Context(), time.Second)
		defer cancel()
		c.Request = c.Request.WithContext(ctx)
		c.Next()
	}
	cancelWithoutCause := func(c *gin.Context) {
		ctx, cancel := context.WithCancel(c.Request.Context())
		time.AfterFunc(time.Second, cancel)
		c.Request = c.Request.WithContext(ctx)
	}
	clone := func(c *gin.Context) { c.Request = c.Request.Clone(c.Request.Context()) }
	cloneWithNewContext := func(c *gin.Context) { c.Request = c.Request.Clone(context.Background()) }

	for name, tt := range map[string]struct {
		outer, between gin.HandlerFunc
		http2          bool
		status         int
		body           string
	}{
		"cloned request":                {timeOut, clone, true, http.StatusPaymentRequired, "declined"},
		"cloned with a new context":     {timeOut, cloneWithNewContext, false, http.StatusPaymentRequired, "declined"},
		"like a disconnect":             {cancelWithoutCause, clone, false, http.StatusPaymentRequired, "declined"},
		"like a disconnect over HTTP/2": {cancelWithoutCause, clone, true, http.StatusPaymentRequired, "declined"},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				locks := memlock.New()
				outerGuard := ginlock.New(locks, keyfuncs.Const("outer"), middleware.WithMaxHold(time.Minute))
				router := gin.New()
				router.POST("/", tt.outer, awaitGoroutine, outerGuard, tt.between, ginlock.New(locks, keyfuncs.Const("inner")), func(c *gin.Context) {
					time.Sleep(2 * time.Second)
					c.String(http.StatusPaymentRequired, "declined")
				})

				got := send(t, sitetest.Serve(t, router, tt.http2), http.MethodPost)
				require.NoError(t, got.Err)
				assert.Equal(t, tt.status, got.StatusCode)
				assert.Equal(t, tt.body, got.Text)
			})
		})
	}
}
