//go:build !race

package leaks_test

import (
	"net/http"
	"path"
	"time"

	"github.com/beego/beego/v2/server/web"
	beecontext "github.com/beego/beego/v2/server/web/context"
	gintimeout "github.com/gin-contrib/timeout"
	"github.com/gin-gonic/gin"
	"github.com/go-chi/chi/v5"
	chimw "github.com/go-chi/chi/v5/middleware"
	"github.com/labstack/echo/v4"
	echomw "github.com/labstack/echo/v4/middleware"
	"github.com/urfave/negroni/v3"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/middleware"
)

// An exchange asks the router at each use, as a handler does that keeps the router's Context.
type exchange struct {
	writer  func() http.ResponseWriter
	request func() *http.Request
	order   func() string
}

// A shop has the routes POST /pay/{order}, behind timeout middleware and the guard, and POST /account/{order}.
type shop struct {
	guard        *middleware.Guard
	pay, account func(exchange)
}

type wrapper = func(http.Handler) http.Handler

// A stack is a router with timeout middleware.
type stack struct {
	name    string
	mount   func(shop) http.Handler
	pooled  bool // whether the handler uses a pooled Context
	flushes bool // whether the middleware passes a flush on
}

var stacks = []stack{
	{name: "echo, its Timeout", mount: onEcho(echoTimeout, echoGuard), pooled: true},
	{name: "echo, its Timeout, no adapter", mount: onEcho(echoTimeout, wrapForEcho), pooled: true},
	{name: "echo, TimeoutHandler", mount: onEcho(echo.WrapMiddleware(timeoutHandler), echoGuard), pooled: true},
	{name: "echo, wrapped middleware", mount: onEcho(echo.WrapMiddleware(returnAtCancellation), echoGuard), pooled: true, flushes: true},
	{name: "echo, own middleware", mount: onEcho(echoReturnAtCancellation, echoGuard), pooled: true, flushes: true},
	{name: "echo, own middleware, no adapter", mount: onEcho(echoReturnAtCancellation, wrapForEcho), pooled: true, flushes: true},
	{name: "gin, old gin-contrib", mount: onGin(oldGinTimeout, ginlockRoute), pooled: true},
	{name: "gin, own middleware", mount: onGin(ginReturnAtCancellation, ginlockRoute), pooled: true, flushes: true},
	{name: "gin, own middleware, WrapH", mount: onGin(ginReturnAtCancellation, wrapHRoute), pooled: true, flushes: true},
	{name: "Beego, TimeoutHandler", mount: onBeego(timeoutHandler), pooled: true},
	{name: "Beego, own middleware", mount: onBeego(returnAtCancellation), pooled: true, flushes: true},
	{name: "chi, TimeoutHandler", mount: onChi(timeoutHandler)},
	{name: "chi, own middleware", mount: onChi(returnAtCancellation), flushes: true},
	{name: "chi, own middleware around a subrouter", mount: onChiSubrouter, flushes: true},
	{name: "chi, own middleware in Use", mount: onChiUse, flushes: true},
	{name: "chi, TimeoutHandler around a second router", mount: onSecondChi},
	{name: "negroni, own middleware", mount: onNegroni, flushes: true},
	{name: "ServeMux, own middleware", mount: onServeMux, flushes: true},
}

// runUntilCancelled is the core of the common hand-written timeout middleware.
func runUntilCancelled(r *http.Request, next func()) (finished bool) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		next()
	}()

	select {
	case <-done:
		return true
	case <-r.Context().Done():
		return false
	}
}

func returnAtCancellation(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		runUntilCancelled(r, func() { next.ServeHTTP(w, r) })
	})
}

func ginReturnAtCancellation(c *gin.Context) {
	if !runUntilCancelled(c.Request, c.Next) {
		c.Abort()
	}
}

func echoReturnAtCancellation(next echo.HandlerFunc) echo.HandlerFunc {
	return func(c echo.Context) error {
		runUntilCancelled(c.Request(), func() { _ = next(c) })
		return nil
	}
}

func timeoutHandler(next http.Handler) http.Handler { return http.TimeoutHandler(next, time.Hour, "") }

//lint:ignore SA1019 Services still use this middleware.
var echoTimeout = echomw.TimeoutWithConfig(echomw.TimeoutConfig{Timeout: time.Hour})

// oldGinTimeout ignores a disconnect, so its timeout ends just after the client has left.
func oldGinTimeout(c *gin.Context) {
	limit := time.Hour
	if patience, err := time.ParseDuration(c.GetHeader(patienceHeader)); err == nil {
		limit = patience + moment/2
	}
	gintimeout.New(gintimeout.WithTimeout(limit))(c)
}

// echoGuard is the adapter from docs/reference/routers.md.
func echoGuard(guard *middleware.Guard) echo.MiddlewareFunc {
	return func(next echo.HandlerFunc) echo.HandlerFunc {
		handler := echo.WrapMiddleware(httplock.Wrap(guard))(func(c echo.Context) error {
			err := next(c)
			if err != nil && c.Request().Context().Err() == nil {
				c.Error(err) // Write the error inside the guard.
			}
			return err
		})
		return func(c echo.Context) error {
			request, response := c.Request(), c.Response()
			defer func() {
				// After timeout middleware has returned, c can serve another user.
				if request.Context().Err() == nil || c.Request().URL == request.URL {
					c.SetResponse(response) // Outer middleware must see the guard's denials.
				}
			}()
			c.Request().Pattern = c.Path()
			for _, name := range c.ParamNames() {
				c.Request().SetPathValue(name, c.Param(name))
			}
			return handler(c)
		}
	}
}

func wrapForEcho(guard *middleware.Guard) echo.MiddlewareFunc {
	return echo.WrapMiddleware(httplock.Wrap(guard))
}

func onEcho(timeout echo.MiddlewareFunc, adapter func(*middleware.Guard) echo.MiddlewareFunc) func(shop) http.Handler {
	adapt := func(handle func(exchange)) echo.HandlerFunc {
		return func(c echo.Context) error {
			handle(exchange{
				writer:  func() http.ResponseWriter { return c.Response() },
				request: c.Request,
				order:   func() string { return c.Param("order") },
			})
			return nil
		}
	}
	return func(s shop) http.Handler {
		router := echo.New()
		router.POST("/pay/:order", adapt(s.pay), timeout, adapter(s.guard))
		router.POST("/account/:order", adapt(s.account))
		return router
	}
}

func ginHandler(handle func(exchange)) gin.HandlerFunc {
	return func(c *gin.Context) {
		handle(exchange{
			writer:  func() http.ResponseWriter { return c.Writer },
			request: func() *http.Request { return c.Request },
			order:   func() string { return c.Param("order") },
		})
	}
}

func ginlockRoute(s shop) gin.HandlersChain {
	return gin.HandlersChain{ginlock.Wrap(s.guard), ginHandler(s.pay)}
}

func wrapHRoute(s shop) gin.HandlersChain {
	return gin.HandlersChain{gin.WrapH(httplock.Wrap(s.guard)(plainHandler(s.pay, lastSegment)))}
}

func onGin(timeout gin.HandlerFunc, route func(shop) gin.HandlersChain) func(shop) http.Handler {
	return func(s shop) http.Handler {
		gin.SetMode(gin.ReleaseMode)
		router := gin.New()
		router.Group("", timeout).POST("/pay/:order", route(s)...)
		router.POST("/account/:order", ginHandler(s.account))
		return router
	}
}

// beegoFilter adapts net/http middleware to Beego.
func beegoFilter(wrap wrapper) web.FilterChain {
	return func(next web.FilterFunc) web.FilterFunc {
		return func(c *beecontext.Context) {
			wrap(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				c.Request = r
				c.ResponseWriter = &beecontext.Response{ResponseWriter: w}
				next(c)
			})).ServeHTTP(c.ResponseWriter, c.Request)
		}
	}
}

func onBeego(timeout wrapper) func(shop) http.Handler {
	adapt := func(handle func(exchange)) web.HandleFunc {
		return func(c *beecontext.Context) {
			handle(exchange{
				writer:  func() http.ResponseWriter { return c.ResponseWriter },
				request: func() *http.Request { return c.Request },
				order:   func() string { return c.Input.Param(":order") },
			})
		}
	}
	return func(s shop) http.Handler {
		router := web.NewControllerRegister()
		router.InsertFilterChain("/pay/*", beegoFilter(timeout))
		router.InsertFilterChain("/pay/*", beegoFilter(httplock.Wrap(s.guard)))
		router.Post("/pay/:order", adapt(s.pay))
		router.Post("/account/:order", adapt(s.account))
		router.Init()
		return router
	}
}

func plainHandler(handle func(exchange), order func(*http.Request) string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		handle(exchange{
			writer:  func() http.ResponseWriter { return w },
			request: func() *http.Request { return r },
			order:   func() string { return order(r) },
		})
	}
}

func lastSegment(r *http.Request) string { return path.Base(r.URL.Path) }

func chiOrder(r *http.Request) string { return chi.URLParam(r, "order") }

func onChi(timeout wrapper) func(shop) http.Handler {
	return func(s shop) http.Handler {
		router := chi.NewRouter()
		router.With(timeout, httplock.Wrap(s.guard)).Post("/pay/{order}", plainHandler(s.pay, chiOrder))
		router.Post("/account/{order}", plainHandler(s.account, chiOrder))
		return router
	}
}

func onChiSubrouter(s shop) http.Handler {
	payments := chi.NewRouter()
	payments.With(httplock.Wrap(s.guard)).Post("/{order}", plainHandler(s.pay, chiOrder))
	accounts := chi.NewRouter()
	accounts.Post("/{order}", plainHandler(s.account, chiOrder))

	router := chi.NewRouter()
	router.Mount("/pay", returnAtCancellation(payments))
	router.Mount("/account", accounts)
	return router
}

// onChiUse starts the goroutine before chi has matched a route.
func onChiUse(s shop) http.Handler {
	router := chi.NewRouter()
	router.Use(returnAtCancellation)
	router.With(httplock.Wrap(s.guard)).Post("/pay/{order}", plainHandler(s.pay, chiOrder))
	router.Post("/account/{order}", plainHandler(s.account, chiOrder))
	return router
}

// onSecondChi diverts Ann to a second router, which uses the routing context of the first.
func onSecondChi(s shop) http.Handler {
	payments := chi.NewRouter()
	payments.With(httplock.Wrap(s.guard)).Post("/pay/{order}", plainHandler(s.pay, chiOrder))
	divert := func(http.Handler) http.Handler { return timeoutHandler(payments) }

	router := chi.NewRouter()
	router.Use(chimw.RouteHeaders().Route("X-User", "ann", divert).Handler)
	router.Post("/account/{order}", plainHandler(s.account, chiOrder))
	return router
}

func onServeMux(s shop) http.Handler {
	mux := http.NewServeMux()
	mux.Handle("POST /pay/{order}", returnAtCancellation(httplock.Wrap(s.guard)(plainHandler(s.pay, lastSegment))))
	mux.Handle("POST /account/{order}", plainHandler(s.account, lastSegment))
	return mux
}

func onNegroni(s shop) http.Handler { return negroni.New(negroni.Wrap(onServeMux(s))) }
