package stacks_test

import (
	"errors"
	"io"
	"log"
	"log/slog"
	"net/http"
	"testing"

	"github.com/gin-contrib/gzip"
	"github.com/gin-gonic/gin"
	chimw "github.com/go-chi/chi/v5/middleware"
	"github.com/labstack/echo/v4"
	echomw "github.com/labstack/echo/v4/middleware"
	echo5 "github.com/labstack/echo/v5"
	echo5mw "github.com/labstack/echo/v5/middleware"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/middleware"
)

var discardLog = log.New(io.Discard, "", 0)

func TestMain(m *testing.M) {
	gin.SetMode(gin.TestMode)
	gin.DefaultWriter, gin.DefaultErrorWriter = io.Discard, io.Discard
	chimw.DefaultLogger = chimw.RequestLogger(&chimw.DefaultLogFormatter{Logger: discardLog})
	m.Run()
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
