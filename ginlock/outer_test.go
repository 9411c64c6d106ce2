package ginlock_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// keepWriter stores the current writer, as session middleware does.
func keepWriter(c *gin.Context) { c.Set("writer", c.Writer) }

func keptWriter(c *gin.Context) http.ResponseWriter { return c.MustGet("writer").(http.ResponseWriter) }

func TestHeadersFromBothWritersArrive(t *testing.T) {
	joins, replays := middleware.WithJoin(join.New(nil)), middleware.WithReplay(replay.New(nil, time.Minute))
	for name, opts := range map[string][]middleware.Option{"join": {joins}, "replay": {replays}, "both": {joins, replays}} {
		t.Run(name, func(t *testing.T) {
			router := gin.New()
			router.POST("/", keepWriter, ginlock.New(memlock.New(), user, opts...), func(c *gin.Context) {
				kept := keptWriter(c)
				for _, w := range []http.ResponseWriter{c.Writer, kept, c.Writer, kept} {
					w.Header().Add("Set-Cookie", "n="+strings.Repeat("x", c.GetInt("n")))
					c.Set("n", c.GetInt("n")+1)
				}
				kept.Header().Set("X-Last", "kept")
				kept.Header().Set("X-Removed", "kept")
				c.Header("X-Seen", c.Writer.Header().Get("X-Last"))
				c.Header("X-Last", "own")
				c.Header("X-Removed", "")
				c.String(http.StatusOK, "ok")
			})

			got := send(t, sitetest.Serve(t, router, false), http.MethodPost, sitetest.Set("Idempotency-Key", name))
			require.NoError(t, got.Err)
			assert.Equal(t, []string{"n=", "n=x", "n=xx", "n=xxx"}, got.Header["Set-Cookie"])
			assert.Equal(t, "kept", got.Header.Get("X-Seen"))
			assert.Equal(t, "own", got.Header.Get("X-Last"))
			assert.NotContains(t, got.Header, "X-Removed")
		})
	}
}

func TestCookieFromAKeptWriterIsNotShared(t *testing.T) {
	g, router := newGate(), gin.New()
	router.POST("/", keepWriter, joining(), g.pass, func(c *gin.Context) {
		keptWriter(c).Header().Add("Set-Cookie", "session="+c.GetHeader("X-Request-Id"))
		c.String(http.StatusOK, "welcome")
	})
	answers := sendTogether(t, sitetest.Serve(t, router, false), g, 2, http.MethodPost)
	assert.Equal(t, "session=0", answers[0].Header.Get("Set-Cookie"))
	assert.Equal(t, "session=1", answers[1].Header.Get("Set-Cookie"))
}

func TestOuterMiddlewareSeesTheInnerRequest(t *testing.T) {
	type key string
	errShutdown := io.ErrClosedPipe
	ctx, cancel := context.WithCancelCause(context.WithValue(t.Context(), key("replaced"), "outer"))
	defer cancel(nil)
	original := httptest.NewRequestWithContext(ctx, http.MethodPost, "/", strings.NewReader("amount=5"))
	original.Header = http.Header{
		"Content-Type": {"application/x-www-form-urlencoded"}, "Accept-Encoding": {"gzip"}, "Idempotency-Key": {"k"},
	}

	var after *http.Request
	var betweenGuards lock.Lease
	locks, router := memlock.New(), gin.New()
	router.POST("/",
		func(c *gin.Context) { c.Next(); after = c.Request },
		ginlock.New(locks, keyfuncs.Const("outer"), middleware.WithReplay(replay.New(nil, time.Minute))),
		func(c *gin.Context) { c.Next(); betweenGuards, _ = lock.From(c.Request.Context()) },
		ginlock.New(locks, keyfuncs.Const("inner")),
		func(c *gin.Context) {
			c.String(http.StatusOK, c.PostForm("amount"))
			inner, cancel := context.WithCancel(context.WithValue(c.Request.Context(), key("replaced"), "inner"))
			defer cancel()
			c.Request = c.Request.WithContext(context.WithValue(inner, key("added"), []string{"inner"}))
			c.Request.RemoteAddr = "192.0.2.7:1"
			c.Request.Header.Set("X-Tenant", "7")
			c.Request.Body = io.NopCloser(strings.NewReader("restored"))
		})
	router.ServeHTTP(httptest.NewRecorder(), original)

	assert.Equal(t, "5", after.PostForm.Get("amount"))
	assert.Equal(t, "5", original.PostForm.Get("amount"))
	assert.Equal(t, "192.0.2.7:1", after.RemoteAddr)
	assert.Equal(t, "7", after.Header.Get("X-Tenant"))
	assert.Equal(t, "gzip", after.Header.Get("Accept-Encoding"))
	body, _ := io.ReadAll(after.Body)
	assert.Equal(t, "restored", string(body))
	assert.Equal(t, "inner", after.Context().Value(key("replaced")))
	assert.Equal(t, []string{"inner"}, after.Context().Value(key("added")))

	assert.Equal(t, "outer", betweenGuards.Key())
	_, held := lock.From(after.Context())
	assert.False(t, held)
	_, recorded := replay.OperationID(after.Context())
	assert.False(t, recorded)

	require.NoError(t, after.Context().Err())
	cancel(errShutdown)
	assert.Equal(t, errShutdown, context.Cause(after.Context()))
}

// A bufferingWriter holds the body back, as middleware for ETags or compression does.
type bufferingWriter struct {
	gin.ResponseWriter
	body strings.Builder
}

func (w *bufferingWriter) Write(p []byte) (int, error) { return w.body.Write(p) }

// addETag sends the body as its own ETag.
func addETag(c *gin.Context) {
	buffer := &bufferingWriter{ResponseWriter: c.Writer}
	c.Writer = buffer
	c.Next()

	c.Header("ETag", buffer.body.String())
	_, _ = buffer.ResponseWriter.WriteString(buffer.body.String())
}

// respondUnlessWritten is error middleware.
func respondUnlessWritten(c *gin.Context) {
	c.Next()
	if len(c.Errors) > 0 && !c.Writer.Written() {
		c.JSON(http.StatusInternalServerError, "failed")
	}
}

// writerOptions make the guard replace gin's writer with its own.
var writerOptions = map[string]middleware.Option{
	"WithDetach":  middleware.WithDetach(time.Minute),
	"WithMaxHold": middleware.WithMaxHold(time.Minute),
}

func TestBufferingMiddlewareCanSetAHeaderAfterTheHandler(t *testing.T) {
	for name, option := range writerOptions {
		guard := ginlock.New(memlock.New(), user, option)
		router := gin.New()
		router.POST("/", addETag, guard, func(c *gin.Context) { c.JSON(http.StatusCreated, "paid") })

		got := send(t, sitetest.Serve(t, router, false), http.MethodPost)
		require.NoError(t, got.Err, name)
		assert.Equal(t, http.StatusCreated, got.StatusCode, name)
		assert.Equal(t, `"paid"`, got.Header.Get("ETag"), name)
	}
}

func TestBufferedResponseCountsAsWrittenUnderMaxHold(t *testing.T) {
	guard := ginlock.New(memlock.New(), user, middleware.WithMaxHold(time.Minute))
	router := gin.New()
	router.POST("/", addETag, respondUnlessWritten, guard, func(c *gin.Context) {
		_ = c.Error(io.EOF)
		c.JSON(http.StatusBadRequest, "invalid")
	})

	assert.Equal(t, `"invalid"`, send(t, sitetest.Serve(t, router, false), http.MethodPost).Text)
}

// A firstStatusWriter ignores every status after the first one, as gin-contrib/timeout 1.1.0 does.
type firstStatusWriter struct {
	gin.ResponseWriter
	first sync.Once
}

func (w *firstStatusWriter) WriteHeader(status int) {
	w.first.Do(func() { w.ResponseWriter.WriteHeader(status) })
}

func TestErrorMiddlewareSetsTheFirstStatus(t *testing.T) {
	keepFirstStatus := func(c *gin.Context) { c.Writer = &firstStatusWriter{ResponseWriter: c.Writer} }
	for name, option := range writerOptions {
		guard := ginlock.New(memlock.New(), user, option)
		router := gin.New()
		router.POST("/", keepFirstStatus, respondUnlessWritten, guard, func(c *gin.Context) { _ = c.Error(io.EOF) })

		got := send(t, sitetest.Serve(t, router, false), http.MethodPost)
		require.NoError(t, got.Err, name)
		assert.Equal(t, http.StatusInternalServerError, got.StatusCode, name)
	}
}

func TestOuterGuardRecordsTheDefaultStatusOfAnInnerGuard(t *testing.T) {
	locks := memlock.New()
	outer := ginlock.New(locks, user, middleware.WithReplay(replay.New(nil, time.Minute)))
	inner := ginlock.New(locks, keyfuncs.Const("order"), middleware.WithMaxHold(time.Minute))
	router := gin.New()
	router.POST("/", outer, inner, func(*gin.Context) {})
	srv := sitetest.Serve(t, router, false)

	send(t, srv, http.MethodPost, sitetest.Set("Idempotency-Key", "k"))
	retry := send(t, srv, http.MethodPost, sitetest.Set("Idempotency-Key", "k"))
	require.NoError(t, retry.Err)
	assert.Equal(t, http.StatusOK, retry.StatusCode)
	assert.Equal(t, "true", retry.Header.Get(replay.ReplayedHeader))
}

// A droppingWriter never passes a status on, like the writer of timeout middleware after its timeout.
type droppingWriter struct{ gin.ResponseWriter }

func (droppingWriter) WriteHeader(int) {}

func TestAbortAfterATimeoutLeavesGinsPooledWriterAlone(t *testing.T) {
	ctx, timeOut := context.WithCancel(t.Context())
	defer timeOut()
	timeoutMiddleware := func(c *gin.Context) {
		pooled := c.Writer
		c.Writer = droppingWriter{pooled}
		assert.PanicsWithValue(t, http.ErrAbortHandler, c.Next)
		assert.Equal(t, http.StatusOK, pooled.Status())
	}

	router := gin.New()
	router.POST("/", timeoutMiddleware, ginlock.New(memlock.New(), keyfuncs.Const("order")), func(*gin.Context) {
		timeOut()
		panic(http.ErrAbortHandler)
	})
	router.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, http.MethodPost, "/", nil))
}
