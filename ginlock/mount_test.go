package ginlock_test

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func forwardTo(router *gin.Engine, path string) gin.HandlerFunc {
	return func(c *gin.Context) {
		c.Request.URL.Path = path
		router.HandleContext(c)
	}
}

// Each request lacks its key, so 400 shows that the guard has handled it.
func TestEachMountGuardsOrWarns(t *testing.T) {
	type fn = gin.HandlerFunc
	const warning = "guard/no_route"
	ok := func(c *gin.Context) { c.String(http.StatusOK, "ok") }
	reject := func(c *gin.Context) { c.AbortWithStatus(http.StatusUnauthorized) }

	for name, tt := range map[string]struct {
		mount    func(r *gin.Engine, guard fn)
		status   int
		problems string
	}{
		"NoRoute":               {func(r *gin.Engine, guard fn) { r.NoRoute(guard, ok) }, 400, ""},
		"NoRoute, then Use":     {func(r *gin.Engine, guard fn) { r.NoRoute(guard, ok); r.Use(gin.Recovery()) }, 400, ""},
		"NoRoute, wrapped":      {func(r *gin.Engine, guard fn) { r.NoRoute(func(c *gin.Context) { guard(c) }, ok) }, 400, ""},
		"NoMethod":              {func(r *gin.Engine, guard fn) { r.GET("/"); r.NoMethod(guard, ok) }, 400, ""},
		"Use":                   {func(r *gin.Engine, guard fn) { r.Use(guard) }, 404, ""},
		"Use, other method":     {func(r *gin.Engine, guard fn) { r.Use(guard).GET("/"); r.NoRoute(ok) }, 405, ""},
		"Use, then a rejection": {func(r *gin.Engine, guard fn) { r.Use(guard, reject); r.NoRoute(ok) }, 401, ""},
		"Use and NoRoute":       {func(r *gin.Engine, guard fn) { r.Use(guard); r.NoRoute(ok) }, 200, warning},
		"Use and NoMethod":      {func(r *gin.Engine, guard fn) { r.Use(guard).GET("/"); r.NoMethod(ok) }, 200, warning},
		"Use with a handler":    {func(r *gin.Engine, guard fn) { r.Use(guard, ok) }, 200, warning},
		"after the handler":     {func(r *gin.Engine, guard fn) { r.POST("/", ok, guard) }, 200, "guard/guard_last"},
		"Use and a guarded NoRoute": {func(r *gin.Engine, guard fn) {
			r.Use(guard, func(c *gin.Context) { c.Request.Header.Set("X-User-ID", "u") })
			r.NoRoute(guard, ok)
		}, 200, ""},
		"Use and a forwarding NoRoute": {func(r *gin.Engine, guard fn) { r.Use(guard).POST("/new", ok); r.NoRoute(forwardTo(r, "/new")) }, 400, ""},
		"NoRoute of a second engine": {func(r *gin.Engine, guard fn) {
			inner := gin.New()
			inner.NoRoute(guard, ok)
			r.POST("/", forwardTo(inner, "/new"))
		}, 400, ""},
	} {
		t.Run(name, func(t *testing.T) {
			var seen guardtest.Events
			router, w := gin.New(), httptest.NewRecorder()
			router.HandleMethodNotAllowed = true
			router.Use(gin.Recovery())
			tt.mount(router, ginlock.New(memlock.New(), user, middleware.WithObserver(seen.Observe)))

			router.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/", nil))
			assert.Equal(t, tt.status, w.Code)
			assert.Equal(t, tt.problems, seen.Problems())
		})
	}
}

// The code of oapi-codegen calls its middleware and the operation inside one gin handler.
func TestGuardInGeneratedCodeWarnsWithTheRemedy(t *testing.T) {
	var seen guardtest.Events
	guard := ginlock.New(memlock.New(), user, middleware.WithObserver(seen.Observe))
	router, w := gin.New(), httptest.NewRecorder()
	router.POST("/", func(c *gin.Context) {
		guard(c)
		c.Status(http.StatusCreated)
	})
	router.ServeHTTP(w, request(t, http.MethodPost, "/", ""))
	assert.Equal(t, http.StatusCreated, w.Code)
	assert.Regexp(t, "oapi-codegen.*router.Use", guardtest.Await[lock.Degraded](t, &seen).Err)
}

func TestStopOnNoRoute(t *testing.T) {
	g, err := middleware.NewGuard(memlock.New(), user)
	require.NoError(t, err)
	router, w := gin.New(), httptest.NewRecorder()
	router.NoRoute(ginlock.Stop(g))
	router.ServeHTTP(w, request(t, http.MethodPost, "/stop", ""))
	assert.Equal(t, http.StatusOK, w.Code)
}

func TestForwardedResponseIsReplayed(t *testing.T) {
	for name, tt := range map[string]struct {
		handler gin.HandlerFunc
		key     keyfuncs.Func
		status  int
		body    string
	}{
		"body":        {handler: func(c *gin.Context) { c.String(http.StatusCreated, "made") }, status: 201, body: "made"},
		"status only": {handler: func(c *gin.Context) { c.Status(http.StatusAccepted) }, status: 202},
		"aborted":     {handler: func(c *gin.Context) { c.AbortWithStatus(http.StatusGone) }, status: 410},
		"another key": {handler: func(c *gin.Context) { c.AbortWithStatus(http.StatusGone) }, status: 410, key: keyfuncs.Path},
		"stream": {handler: func(c *gin.Context) {
			for range 100 {
				_, _ = io.WriteString(c.Writer, "row")
				c.Writer.Flush()
			}
		}, body: strings.Repeat("row", 100)},
	} {
		for _, joins := range []bool{false, true} {
			t.Run(fmt.Sprint(name, "/join=", joins), func(t *testing.T) {
				var seen guardtest.Events
				var runs atomic.Int32
				opts := []middleware.Option{middleware.WithObserver(seen.Observe), middleware.WithReplay(replay.New(nil, time.Minute))}
				if joins {
					opts = append(opts, middleware.WithJoin(join.New(nil)))
				}
				if tt.key == nil {
					tt.key = keyfuncs.Const("order")
				}

				router := gin.New()
				router.Use(gin.LoggerWithWriter(io.Discard), ginlock.New(memlock.New(), tt.key, opts...))
				for from, to := range map[string]string{"/v1": "/v2", "/v2": "/v3"} {
					router.POST(from, forwardTo(router, to))
				}
				router.POST("/v3", func(c *gin.Context) { c.Header("X-Run", fmt.Sprint(runs.Add(1))) }, tt.handler)
				srv := sitetest.Serve(t, router, false)

				for range 2 {
					got := sitetest.Post(srv.Client(), srv.URL+"/v1", sitetest.Set("Idempotency-Key", "k"))
					require.NoError(t, got.Err)
					assert.Equal(t, cmp.Or(tt.status, http.StatusOK), got.StatusCode)
					assert.Equal(t, tt.body, got.Text)
					assert.Equal(t, "1", got.Header.Get("X-Run"))
				}
				assert.Empty(t, seen.Problems())
			})
		}
	}
}

func TestForwardedResponseIsReplayedIfTheTargetHasMoreMiddleware(t *testing.T) {
	guard := ginlock.New(memlock.New(), keyfuncs.Const("order"), middleware.WithReplay(replay.New(nil, time.Minute)))
	var runs atomic.Int32
	router := gin.New()
	router.POST("/v1", guard, forwardTo(router, "/v2"))
	router.POST("/v2", gin.Recovery(), guard, func(c *gin.Context) { c.String(http.StatusCreated, "run %d", runs.Add(1)) })
	srv := sitetest.Serve(t, router, false)

	for range 2 {
		assert.Equal(t, "run 1", sitetest.Post(srv.Client(), srv.URL+"/v1", sitetest.Set("Idempotency-Key", "k")).Text)
	}
}

func TestForwardedResponseIsReplayedOnAnUnknownGin(t *testing.T) {
	ginlock.ForgetGin(t)
	router := gin.New()
	router.Use(ginlock.New(memlock.New(), keyfuncs.Const("order"), middleware.WithReplay(replay.New(nil, time.Minute))))
	var runs atomic.Int32
	router.POST("/:version", func(c *gin.Context) {
		if c.Param("version") == "v1" {
			forwardTo(router, "/v2")(c)
			return
		}
		c.String(http.StatusCreated, "run %d", runs.Add(1))
	})
	srv := sitetest.Serve(t, router, false)

	for range 2 {
		assert.Equal(t, "run 1", sitetest.Post(srv.Client(), srv.URL+"/v1", sitetest.Set("Idempotency-Key", "k")).Text)
	}
}

// A slowCommit notes whether Header is called during WriteHeader, which net/http does not allow.
type slowCommit struct {
	*httptest.ResponseRecorder
	committing, overlapped atomic.Bool
}

func (w *slowCommit) WriteHeader(status int) {
	w.committing.Store(true)
	time.Sleep(5 * time.Millisecond)
	w.ResponseRecorder.WriteHeader(status)
	w.committing.Store(false)
}

func (w *slowCommit) Header() http.Header {
	if w.committing.Load() {
		w.overlapped.Store(true)
	}
	return w.ResponseRecorder.Header()
}

// With WithJoin, a flush starts a goroutine that sends the response. HandleContext can commit the
// header before that goroutine has written anything.
func TestForwardedHeaderIsNotReadDuringItsCommit(t *testing.T) {
	router := gin.New()
	router.Use(ginlock.New(memlock.New(), keyfuncs.Const("order"), middleware.WithJoin(join.New(nil))))
	router.POST("/v1", forwardTo(router, "/v2"))
	router.POST("/v2", func(c *gin.Context) { c.String(http.StatusOK, "row"); c.Writer.Flush() })
	for range 20 {
		w := &slowCommit{ResponseRecorder: httptest.NewRecorder()}
		router.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/v1", nil))
		require.Equal(t, "row", w.Body.String())
		require.False(t, w.overlapped.Load())
	}
}

// gin.Recovery runs again in the forwarded chain, so the panic does not reach the outer guard.
func TestForwardedPanicIsNotReplayed(t *testing.T) {
	for _, text := range []string{"", "half"} {
		router := gin.New()
		router.Use(gin.Recovery(), ginlock.New(memlock.New(), keyfuncs.Const("order"), middleware.WithReplay(replay.New(nil, time.Minute))))
		router.POST("/v1", forwardTo(router, "/v2"))
		router.POST("/v2", func(c *gin.Context) {
			if c.Status(http.StatusOK); text != "" {
				c.String(http.StatusOK, text)
			}
			panic("broken")
		})
		srv := sitetest.Serve(t, router, false)
		post := func() sitetest.Answer {
			return sitetest.Post(srv.Client(), srv.URL+"/v1", sitetest.Set("Idempotency-Key", "k"), sitetest.Body("x"))
		}

		first := post()
		assert.True(t, first.Err != nil || first.StatusCode == http.StatusInternalServerError, "the first response looks complete")
		assert.EventuallyWithT(t, func(t *assert.CollectT) { // An abort can arrive before the record.
			assert.Contains(t, post().Text, string(middleware.CutShort))
		}, 5*time.Second, 10*time.Millisecond, "after %q", text)
	}
}

func TestForwardedNotFoundKeepsItsBody(t *testing.T) {
	notFound := func(c *gin.Context) { c.String(http.StatusNotFound, "no such order") }
	for name, mount := range map[string]func(router *gin.Engine, guard gin.HandlerFunc){
		"Use": func(router *gin.Engine, guard gin.HandlerFunc) {
			router.Use(guard).POST("/", forwardTo(router, "/unknown"))
			router.NoRoute(notFound)
		},
		"NoRoute": func(router *gin.Engine, guard gin.HandlerFunc) {
			router.POST("/", guard, forwardTo(router, "/unknown"))
			router.NoRoute(guard, notFound)
		},
	} {
		t.Run(name, func(t *testing.T) {
			router := gin.New()
			mount(router, joining())
			got := send(t, sitetest.Serve(t, router, false), http.MethodPost)
			assert.Equal(t, http.StatusNotFound, got.StatusCode)
			assert.Equal(t, "no such order", got.Text)
		})
	}
}
