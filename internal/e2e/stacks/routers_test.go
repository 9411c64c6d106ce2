package stacks_test

import (
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/gin-contrib/gzip"
	"github.com/gin-gonic/gin"
	"github.com/go-chi/chi/v5"
	chimw "github.com/go-chi/chi/v5/middleware"
	"github.com/labstack/echo/v4"
	echomw "github.com/labstack/echo/v4/middleware"
	echo5 "github.com/labstack/echo/v5"
	echo5mw "github.com/labstack/echo/v5/middleware"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
)

var discardLog = log.New(io.Discard, "", 0)

func TestMain(m *testing.M) {
	gin.SetMode(gin.TestMode)
	gin.DefaultWriter, gin.DefaultErrorWriter = io.Discard, io.Discard
	chimw.DefaultLogger = chimw.RequestLogger(&chimw.DefaultLogFormatter{Logger: discardLog})
	m.Run()
	chromium.Close()
}

// A handler returns nil, errDeclined or its context's error. Each router reports errDeclined
// with status 402 in its own usual way.
type handler func(http.ResponseWriter, *http.Request) error

var errDeclined = errors.New("card declined")

func (h handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if err := h(w, r); err == errDeclined {
		http.Error(w, err.Error(), http.StatusPaymentRequired)
	}
}

// A stack is everything between the client and the handler of POST /orders/{id}.
type stack struct {
	name     string
	router   func(*middleware.Guard, handler) http.Handler
	protocol protocol
	nginx    string // directives of nginx's location block; empty for no proxy
}

var stacks = []stack{
	{name: "ServeMux", router: onServeMux},
	{name: "gin", router: onGin},
	{name: "gin over HTTP2", router: onGin, protocol: http2},
	{name: "gin with inner gzip", router: onGinWithInnerGzip},
	{name: "chi", router: func(g *middleware.Guard, h handler) http.Handler { return chiRouter(g, h.ServeHTTP) }},
	{name: "echo v4", router: func(g *middleware.Guard, h handler) http.Handler { return onEcho(echoGuard(g), h) }},
	{name: "echo v5", router: func(g *middleware.Guard, h handler) http.Handler { return onEcho5(echo5Guard(g), h) }},
	{name: "nginx over HTTP1.0 to gin", router: onGin, nginx: "proxy_http_version 1.0;"},
	{name: "nginx over HTTP1.1 to ServeMux", router: onServeMux, nginx: `proxy_http_version 1.1; proxy_set_header Connection ""; proxy_buffering off; proxy_read_timeout 150s;`},
}

func onServeMux(g *middleware.Guard, h handler) http.Handler { return serveMuxRouter(g, h.ServeHTTP) }

func onGin(g *middleware.Guard, h handler) http.Handler { return ginRouter(g, h.serveGin) }

func onGinWithInnerGzip(g *middleware.Guard, h handler) http.Handler {
	router := gin.New()
	router.Use(gin.Recovery(), ginlock.Wrap(g), gzip.Gzip(gzip.DefaultCompression))
	router.POST("/orders/:id", h.serveGin)
	return router
}

func (h handler) serveGin(c *gin.Context) {
	if err := h(c.Writer, c.Request); err == errDeclined {
		c.AbortWithStatusJSON(http.StatusPaymentRequired, gin.H{"message": err.Error()})
	}
}

func onEcho(guard echo.MiddlewareFunc, h handler) http.Handler {
	e := echo.New()
	e.Logger.SetOutput(io.Discard)
	e.Use(echomw.Recover(), echomw.Gzip())
	e.POST("/orders/:id", func(c echo.Context) error {
		err := h(c.Response(), c.Request())
		if err == errDeclined {
			return echo.NewHTTPError(http.StatusPaymentRequired, err.Error())
		}
		return err
	}, guard)
	return e
}

func onEcho5(guard echo5.MiddlewareFunc, h handler) http.Handler {
	e := echo5.New()
	e.Logger = slog.New(slog.DiscardHandler)
	e.Use(echo5mw.Recover(), echo5mw.Gzip())
	e.POST("/orders/:id", func(c *echo5.Context) error {
		err := h(c.Response(), c.Request())
		if err == errDeclined {
			return echo5.NewHTTPError(http.StatusPaymentRequired, err.Error())
		}
		return err
	}, guard)
	return e
}

// With WrapMiddleware alone, echo writes a handler's error after the guard has returned.
var plainEcho = []stack{
	{name: "v4", router: func(g *middleware.Guard, h handler) http.Handler {
		return onEcho(echo.WrapMiddleware(httplock.Wrap(g)), h)
	}},
	{name: "v5", router: func(g *middleware.Guard, h handler) http.Handler {
		return onEcho5(echo5.WrapMiddleware(httplock.Wrap(g)), h)
	}},
}

func TestLateEchoErrorIsNotReplayedAsSuccess(t *testing.T) {
	for _, s := range plainEcho {
		for _, join := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/join=%v", s.name, join), func(t *testing.T) {
				t.Parallel()
				a, b := s.start(t, service{handler: decline, key: keyfuncs.Const("k"), join: join, replay: true})

				first := a.post("1")
				require.Contains(t, requireBody(t, first, http.StatusPaymentRequired), "card declined")
				require.Equal(t, "application/json", first.Header.Get("Content-Type"))
				requireDenial(t, b.post("1"), http.StatusConflict, middleware.OutcomeUnknown)
			})
		}
	}
}

func TestLateEchoErrorIsNotSharedAsSuccess(t *testing.T) {
	for _, s := range plainEcho {
		t.Run(s.name, func(t *testing.T) {
			t.Parallel()
			a, b := s.start(t, service{key: keyfuncs.Const("k"), join: true, handler: func(http.ResponseWriter, *http.Request) error {
				time.Sleep(300 * time.Millisecond) // The result must be the same if a request misses this window.
				return errDeclined
			}})

			var group errgroup.Group
			var responses [4]*http.Response
			for i, p := range []*pod{a, a, b, b} {
				group.Go(func() (err error) {
					responses[i], err = p.send("1")
					return err
				})
			}
			require.NoError(t, group.Wait())
			for _, resp := range responses {
				require.Contains(t, requireBody(t, resp, http.StatusPaymentRequired), "card declined")
			}
		})
	}
}

// TestRareMounts covers the mounts that TestMatrix and package ginlock do not have.
func TestRareMounts(t *testing.T) {
	g, err := preset.Webhook(memlock.New(), preset.WebhookConfig{
		Source: "test", EventID: keyfuncs.Header("Event"),
		Verify: func(r *http.Request, _ []byte) error {
			if r.Header.Get("Signature") == "" {
				return errors.New("unsigned")
			}
			return nil
		},
	})
	require.NoError(t, err)

	runs := 0
	h := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		runs++
		w.WriteHeader(http.StatusOK)
		_, _ = io.WriteString(w, "done")
	})
	guard, h4, h5, guard4, guard5 := httplock.Wrap(g), echo.WrapHandler(h), echo5.WrapHandler(h), echoGuard(g), echo5Guard(g)

	for name, router := range map[string]http.Handler{
		"gin WrapH in NoRoute":  with(gin.New(), func(r *gin.Engine) { r.NoRoute(gin.WrapH(guard(h))) }),
		"around gin":            guard(with(gin.New(), func(r *gin.Engine) { r.NoRoute(gin.WrapH(h)) })),
		"chi NotFound":          with(chi.NewRouter(), func(r *chi.Mux) { r.Get("/", h); r.With(guard).NotFound(h) }),
		"chi Use and NotFound":  with(chi.NewRouter(), func(r *chi.Mux) { r.Use(guard); r.Get("/", h); r.NotFound(h) }),
		"chi Mount":             with(chi.NewRouter(), func(r *chi.Mux) { r.With(guard).Mount("/a", h) }),
		"chi Route":             with(chi.NewRouter(), func(r *chi.Mux) { r.Route("/a", func(r chi.Router) { r.Use(guard); r.Post("/b", h) }) }),
		"echo Pre":              with(echo.New(), func(e *echo.Echo) { e.Pre(guard4); e.POST("/a/b", h4) }),
		"echo Use, not found":   with(echo.New(), func(e *echo.Echo) { e.Use(guard4); e.RouteNotFound("/*", h4) }),
		"echo group, not found": with(echo.New(), func(e *echo.Echo) { e.Group("/a", guard4).RouteNotFound("/*", h4) }),
		"echo WrapMiddleware":   with(echo.New(), func(e *echo.Echo) { e.POST("/a/b", h4, echo.WrapMiddleware(guard)) }),
		"echo v5 Pre":           with(echo5.New(), func(e *echo5.Echo) { e.Pre(guard5); e.POST("/a/b", h5) }),
		"echo v5 Use":           with(echo5.New(), func(e *echo5.Echo) { e.Use(guard5); e.RouteNotFound("/*", h5) }),
		"echo v5 group":         with(echo5.New(), func(e *echo5.Echo) { e.Group("/a", guard5).POST("/b", h5) }),
		"echo v5 not found":     with(echo5.New(), func(e *echo5.Echo) { e.RouteNotFound("/*", h5, guard5) }),
	} {
		t.Run(name, func(t *testing.T) {
			runs = 0
			for i, signature := range []string{"", "valid", "valid"} {
				w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/a/b", nil)
				r.Header = http.Header{"Event": {name}, "Signature": {signature}}
				router.ServeHTTP(w, r)
				assert.Equal(t, []int{401, 200, 200}[i], w.Code)
			}
			assert.Equal(t, 1, runs)
		})
	}
}

func TestForwardThatHidesTheResponseIsReported(t *testing.T) {
	for _, target := range []string{"/unguarded", "/compressed-twice"} {
		var seen guardtest.Events
		guard := ginlock.New(memlock.New(), keyfuncs.Const("key"), middleware.WithJoin(join.New(nil)), middleware.WithObserver(seen.Observe))
		answer, router := func(c *gin.Context) { c.String(http.StatusOK, "done") }, gin.New()
		router.Use(gzip.Gzip(gzip.DefaultCompression)).POST("/unguarded", answer)
		router.Use(guard).POST("/compressed-twice", answer).POST("/", func(c *gin.Context) {
			c.Request.URL.Path = target
			router.HandleContext(c)
		})
		srv := sitetest.Serve(t, router, false)

		assert.Equal(t, "done", sitetest.Post(srv.Client(), srv.URL).Text, target)
		guardtest.Await[lock.Unprotected](t, &seen)
		assert.Equal(t, "join/response_hidden", seen.Problems(), target)
	}
}

func with[Router any](r Router, mount func(Router)) Router {
	mount(r)
	return r
}
