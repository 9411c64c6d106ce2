package ginlock_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// redeliver sends one event twice through the handlers, and returns the second response.
func redeliver(t *testing.T, handlers ...gin.HandlerFunc) (second *httptest.ResponseRecorder) {
	router := gin.New()
	router.POST("/", handlers...)
	return redeliverTo(t, router)
}

func redeliverTo(t *testing.T, router *gin.Engine) (second *httptest.ResponseRecorder) {
	for range 2 {
		second = httptest.NewRecorder()
		router.ServeHTTP(second, request(t, http.MethodPost, "/", `{"id":"1"}`))
	}
	return second
}

func TestWebhookThatWritesNothingRunsOnce(t *testing.T) {
	none := func(*gin.Context) {}
	setPlainValues := func(c *gin.Context) {
		for name, value := range map[string]any{"tenant": "acme", "attempt": 1, "account": uint(1), "rate": 0.5, "live": true, "id": uuid{1}, "start": time.Now(), "user": nil} {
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
	markClone := func(c *gin.Context) {
		c.Request = c.Request.Clone(c.Request.Context())
		c.Request.Header.Set("X-Error", "database")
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
		"deleted value":     {"ok", func(c *gin.Context) { c.Delete("result") }},
		"pointer":           {new(error), func(c *gin.Context) { *c.MustGet("result").(*error) = failure }},
		"array of pointers": {[1]*error{new(error)}, func(c *gin.Context) { *c.MustGet("result").([1]*error)[0] = failure }},
		"map":               {gin.H{}, func(c *gin.Context) { c.MustGet("result").(gin.H)["error"] = failure }},
		"new nil value":     {"ok", func(c *gin.Context) { c.Set("order", nil) }},
		"cloned request":    {"ok", markClone},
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

func TestWebhookThatSkipsItsWorkAfterAnEarlierErrorRunsAgain(t *testing.T) {
	outages := 1
	loadTenant := func(c *gin.Context) {
		if outages > 0 {
			outages--
			_ = c.Error(errors.New("the database is down"))
		}
		c.Next()
		if len(c.Errors) > 0 {
			c.Status(http.StatusInternalServerError)
		}
	}

	saved := 0
	redeliver(t, loadTenant, ginlock.Wrap(webhookGuard(t)), func(c *gin.Context) {
		if len(c.Errors) == 0 {
			saved++
		}
	})
	assert.Equal(t, 1, saved)
}

// A statusHolder keeps the status to itself, as middleware that buffers the response does.
type statusHolder struct {
	gin.ResponseWriter
	status int
}

func (w *statusHolder) WriteHeader(status int) { w.status = status }
func (w *statusHolder) Status() int            { return w.status }

func holdStatus(c *gin.Context) {
	holder := &statusHolder{ResponseWriter: c.Writer, status: http.StatusOK}
	c.Writer = holder
	c.Next()
	holder.ResponseWriter.WriteHeader(holder.status)
}

func TestWebhookRunsAgainOnlyIfABodyOrAFailureHasBypassedTheGuardsWriter(t *testing.T) {
	type fn = gin.HandlerFunc
	status := func(status int) fn { return func(c *gin.Context) { c.Status(status) } }
	forward := func(router *gin.Engine, guard, handler fn) {
		router.POST("/", guard, forwardTo(router, "/new"))
		router.POST("/new", handler)
	}
	acceptAndForward := func(router *gin.Engine, guard, handler fn) {
		router.POST("/", guard, status(http.StatusAccepted), forwardTo(router, "/new"))
		router.POST("/new", handler)
	}
	behindABuffer := func(mount func(*gin.Engine, fn, fn)) func(*gin.Engine, fn, fn) {
		return func(router *gin.Engine, guard, handler fn) {
			router.Use(holdStatus)
			mount(router, guard, handler)
		}
	}
	var saved gin.ResponseWriter
	saveWriter := func(router *gin.Engine, guard, handler fn) {
		router.POST("/", func(c *gin.Context) { saved = c.Writer }, guard, handler)
	}
	oapiCodegen := func(router *gin.Engine, guard, handler fn) {
		router.POST("/", func(c *gin.Context) {
			guard(c)
			if !c.IsAborted() {
				handler(c)
			}
		})
	}
	wrapInside := func(initial int) func(*gin.Engine, fn, fn) {
		accept := status(http.StatusAccepted)
		wrap := func(c *gin.Context) { c.Writer = &statusHolder{ResponseWriter: c.Writer, status: initial} }
		return func(router *gin.Engine, guard, handler fn) { router.POST("/", accept, guard, wrap, handler) }
	}
	fail := status(http.StatusInternalServerError)

	for name, tt := range map[string]struct {
		mount        func(router *gin.Engine, guard, handler fn)
		respond      fn
		runs, status int
	}{
		"forward":                        {forward, fail, 2, 500},
		"forward behind a buffer":        {behindABuffer(forward), fail, 2, 500},
		"forwarded 202":                  {forward, status(202), 1, 202},
		"forwarded 204":                  {forward, status(204), 1, 204},
		"forwarded 204 behind a buffer":  {behindABuffer(forward), status(204), 1, 204},
		"202, then a failure":            {acceptAndForward, fail, 2, 500},
		"202, then a buffered failure":   {behindABuffer(acceptAndForward), fail, 2, 500},
		"202, then 204":                  {acceptAndForward, status(204), 1, 204},
		"forwarded body":                 {forward, func(c *gin.Context) { _, _ = c.Writer.WriteString("try again") }, 2, 200},
		"forwarded silent success":       {forward, func(*gin.Context) {}, 1, 200},
		"saved writer":                   {saveWriter, func(*gin.Context) { saved.WriteHeader(http.StatusInternalServerError) }, 2, 500},
		"inner wrapper without a status": {wrapInside(0), func(*gin.Context) {}, 1, 202},
		"inner wrapper with a default":   {wrapInside(http.StatusOK), func(*gin.Context) {}, 1, 202},
		"oapi-codegen":                   {oapiCodegen, fail, 2, 500},
	} {
		t.Run(name, func(t *testing.T) {
			runs := 0
			router := gin.New()
			tt.mount(router, ginlock.Wrap(webhookGuard(t)), func(c *gin.Context) {
				runs++
				tt.respond(c)
			})

			second := redeliverTo(t, router)
			assert.Equal(t, tt.runs, runs)
			assert.Equal(t, tt.status, second.Code)
		})
	}
}

// A slowFlusher fails the test if its status is read during a flush, which would be a data race.
type slowFlusher struct {
	gin.ResponseWriter
	t        *testing.T
	flushing atomic.Bool
}

func (w *slowFlusher) Flush() {
	w.flushing.Store(true)
	defer w.flushing.Store(false)
	time.Sleep(time.Second)
}

func (w *slowFlusher) Status() int {
	assert.False(w.t, w.flushing.Load())
	return w.ResponseWriter.Status()
}

func TestSharedWebhookLeavesGinsWriterToTheSharer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		flushSlowly := func(c *gin.Context) { c.Writer = &slowFlusher{ResponseWriter: c.Writer, t: t} }
		guard := webhookGuard(t, middleware.WithJoin(join.New(nil)))

		second := redeliver(t, flushSlowly, ginlock.Wrap(guard), func(c *gin.Context) {
			c.Status(http.StatusAccepted)
			c.Writer.Flush()
			synctest.Wait()
		})
		assert.Equal(t, http.StatusAccepted, second.Code)
	})
}

// A status from before the cancellation must not confirm an event whose handler has given up.
func TestWebhookRunsAgainIfTheTargetOfItsForwardIsCancelled(t *testing.T) {
	type fn = gin.HandlerFunc
	none := func(*gin.Context) {}
	accept := func(c *gin.Context) { c.Status(http.StatusAccepted) }

	for name, tt := range map[string]struct{ beforeForward, targetGuard, beforeWork fn }{
		"status before the forward":  {accept, none, none},
		"status in both routes":      {accept, none, func(c *gin.Context) { c.Status(http.StatusNoContent) }},
		"status of a guarded target": {none, ginlock.New(memlock.New(), user), accept},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				runs := 0
				router := gin.New()
				router.POST("/", ginlock.Wrap(webhookGuard(t)), tt.beforeForward, forwardTo(router, "/new"))
				router.POST("/new", tt.targetGuard, tt.beforeWork, func(c *gin.Context) {
					runs++
					<-c.Request.Context().Done()
				})

				for range 2 {
					ctx, cancel := context.WithTimeout(t.Context(), time.Second)
					router.ServeHTTP(httptest.NewRecorder(), request(t, http.MethodPost, "/", `{"id":"1"}`).WithContext(ctx))
					cancel()
				}
				assert.Equal(t, 2, runs)
			})
		})
	}
}

// gin-contrib/timeout responds on gin's own writer while the handler still runs.
func TestWebhookKeepsItsStatusIfOuterMiddlewareHasResponded(t *testing.T) {
	for _, tt := range []struct{ outer, own, runs int }{
		{http.StatusRequestTimeout, http.StatusNoContent, 1},
		{http.StatusAccepted, http.StatusInternalServerError, 2},
	} {
		runs := 0
		var saved gin.ResponseWriter
		redeliver(t, func(c *gin.Context) { saved = c.Writer }, ginlock.Wrap(webhookGuard(t)), func(c *gin.Context) {
			runs++
			saved.WriteHeader(tt.outer)
			c.Status(tt.own)
		})
		assert.Equal(t, tt.runs, runs, "status %d", tt.own)
	}
}
