package stacks_test

import (
	"context"
	"io"
	"net/http"
	"slices"

	"github.com/gin-contrib/gzip"
	"github.com/gin-gonic/gin"
	"github.com/go-chi/chi/v5"
	chimw "github.com/go-chi/chi/v5/middleware"
	"github.com/klauspost/compress/gzhttp"
	"github.com/labstack/echo/v4"
	echomw "github.com/labstack/echo/v4/middleware"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/middleware"
)

// A chatStack serves a guarded POST /chats/{id}, and resumes its stream on GET.
type chatStack struct {
	name      string
	router    func(chatRoutes) http.Handler
	gin, gzip bool
	nginx     string // directives of nginx's location block; empty for no proxy

	compressesTwice bool // whether the compressor corrupts a stream that is already compressed
}

var chatStacks = []*chatStack{
	{name: "ServeMux", router: chatOnServeMux},
	{name: "ServeMux-gzip", router: chatOnServeMux, gzip: true},
	{name: "gin", router: chatOnGin, gin: true},
	{name: "gin-gzip", router: chatOnGin, gin: true, gzip: true, compressesTwice: true},
	{name: "chi", router: chatOnChi},
	{name: "chi-gzip", router: chatOnChi, gzip: true},
	{name: "echo", router: chatOnEcho},
	{name: "echo-gzip", router: chatOnEcho, gzip: true, compressesTwice: true},
	{name: "nginx-ServeMux", router: chatOnServeMux, nginx: "proxy_http_version 1.0;"},
	{name: "nginx-gin-gzip", router: chatOnGin, gin: true, gzip: true, compressesTwice: true, nginx: `proxy_http_version 1.1; proxy_set_header Connection "";`},
}

// A mount is the position of the guard in a router.
type mount string

const (
	onRoute    mount = "route"
	onGroup    mount = "group"
	onRouter   mount = "router"
	onCatchAll mount = "catch-all"
	forwarding mount = "forward" // Like onRouter, but a first handler calls gin's HandleContext.
	nested     mount = "nested"  // Like onRoute, with the same guard and a second one inside.
)

var mounts = []mount{onRoute, onGroup, onRouter, onCatchAll, forwarding, nested}

// chatRoutes holds the arguments of a router.
type chatRoutes struct {
	guards        []*middleware.Guard // from outer to inner
	handler       http.Handler
	mount         mount
	compress      bool
	beforeForward func(*http.Request)
}

// wrap applies all guards as net/http middleware.
func (c chatRoutes) wrap(h http.Handler) http.Handler {
	for _, g := range slices.Backward(c.guards) {
		h = httplock.Wrap(g)(h)
	}
	return h
}

func chatOnServeMux(c chatRoutes) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /chats/{id}", c.guards[0].Resume)
	var router http.Handler = mux
	switch c.mount {
	case onGroup:
		group := http.NewServeMux()
		group.Handle("POST /{id}", c.handler)
		mux.Handle("/chats/", http.StripPrefix("/chats", c.wrap(group)))
	case onRouter:
		mux.Handle("POST /chats/{id}", c.handler)
		router = c.wrap(mux)
	case onCatchAll:
		mux.Handle("/", c.wrap(c.handler))
	default:
		mux.Handle("POST /chats/{id}", c.wrap(c.handler))
	}

	if c.compress {
		return gzhttp.GzipHandler(router)
	}
	return router
}

// ginContextKey is the key under which chatOnGin passes gin's Context to the handler.
type ginContextKey struct{}

func chatOnGin(c chatRoutes) http.Handler {
	router := gin.Default()
	if c.compress {
		router.Use(gzip.Gzip(gzip.DefaultCompression))
	}

	var guards gin.HandlersChain
	for _, g := range c.guards {
		guards = append(guards, ginlock.Wrap(g))
	}
	chat := func(ctx *gin.Context) {
		ctx.Status(http.StatusOK) // NoRoute starts with 404.
		c.handler.ServeHTTP(ctx.Writer, ctx.Request.WithContext(context.WithValue(ctx.Request.Context(), ginContextKey{}, ctx)))
	}

	switch c.mount {
	case onGroup:
		router.Group("/chats", guards...).POST("/:id", chat)
	case onRouter:
		router.Use(guards...).POST("/chats/:id", chat)
	case onCatchAll:
		router.NoRoute(append(guards, chat)...)
	case forwarding:
		router.Use(guards...).POST("/v2/chats/:id", chat).POST("/chats/:id", func(ctx *gin.Context) {
			ctx.Request.URL.Path = "/v2" + ctx.Request.URL.Path
			c.beforeForward(ctx.Request)
			router.HandleContext(ctx)
		})
	default:
		router.POST("/chats/:id", append(guards, chat)...)
	}

	router.GET("/chats/:id", ginlock.Resume(c.guards[0]))
	return router
}

func chatOnChi(c chatRoutes) http.Handler {
	router := chi.NewRouter()
	router.Use(chimw.Logger, chimw.Recoverer)
	if c.compress {
		router.Use(chimw.Compress(5, "text/*", "application/*")) // The default types exclude streams.
	}

	switch c.mount {
	case onGroup:
		router.Group(func(group chi.Router) {
			group.Use(c.wrap)
			group.Post("/chats/{id}", c.handler.ServeHTTP)
		})
	case onRouter:
		router.Use(c.wrap)
		router.Post("/chats/{id}", c.handler.ServeHTTP)
	case onCatchAll: // The path has a route for GET.
		router.With(c.wrap).MethodNotAllowed(c.handler.ServeHTTP)
	default:
		router.With(c.wrap).Post("/chats/{id}", c.handler.ServeHTTP)
	}

	router.Get("/chats/{id}", c.guards[0].Resume)
	return router
}

func chatOnEcho(c chatRoutes) http.Handler {
	e := echo.New()
	e.Logger.SetOutput(io.Discard)
	e.Use(echomw.Recover())
	if c.compress {
		e.Use(echomw.Gzip())
	}

	var guards []echo.MiddlewareFunc
	for _, g := range c.guards {
		guards = append(guards, echoGuard(g))
	}

	switch chat := echo.WrapHandler(c.handler); c.mount {
	case onGroup:
		e.Group("/chats", guards...).POST("/:id", chat)
	case onRouter:
		e.Use(guards...)
		e.POST("/chats/:id", chat)
	case onCatchAll:
		e.RouteNotFound("/*", chat, guards...)
	default:
		e.POST("/chats/:id", chat, guards...)
	}

	e.GET("/chats/:id", func(ctx echo.Context) error {
		ctx.Request().SetPathValue("id", ctx.Param("id"))
		c.guards[0].Resume(ctx.Response(), ctx.Request())
		return nil
	})
	return e
}
