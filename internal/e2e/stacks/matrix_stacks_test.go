package stacks_test

import (
	"context"
	"io"
	"net/http"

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
	router    func(g *middleware.Guard, h http.Handler, compress bool) http.Handler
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

func chatOnServeMux(g *middleware.Guard, h http.Handler, compress bool) http.Handler {
	mux := http.NewServeMux()
	mux.Handle("POST /chats/{id}", httplock.Wrap(g)(h))
	mux.HandleFunc("GET /chats/{id}", g.Resume)
	if compress {
		return gzhttp.GzipHandler(mux)
	}
	return mux
}

// ginContextKey is the key under which chatOnGin passes gin's Context to the handler.
type ginContextKey struct{}

func chatOnGin(g *middleware.Guard, h http.Handler, compress bool) http.Handler {
	router := gin.Default()
	if compress {
		router.Use(gzip.Gzip(gzip.DefaultCompression))
	}
	router.POST("/chats/:id", ginlock.Wrap(g), func(c *gin.Context) {
		h.ServeHTTP(c.Writer, c.Request.WithContext(context.WithValue(c.Request.Context(), ginContextKey{}, c)))
	})
	router.GET("/chats/:id", ginlock.Resume(g))
	return router
}

func chatOnChi(g *middleware.Guard, h http.Handler, compress bool) http.Handler {
	router := chi.NewRouter()
	router.Use(chimw.Logger, chimw.Recoverer)
	if compress {
		router.Use(chimw.Compress(5, "text/*", "application/*")) // The default types exclude streams.
	}
	router.With(httplock.Wrap(g)).Post("/chats/{id}", h.ServeHTTP)
	router.Get("/chats/{id}", g.Resume)
	return router
}

func chatOnEcho(g *middleware.Guard, h http.Handler, compress bool) http.Handler {
	e := echo.New()
	e.Logger.SetOutput(io.Discard)
	e.Use(echomw.Recover())
	if compress {
		e.Use(echomw.Gzip())
	}
	e.POST("/chats/:id", echo.WrapHandler(h), echoGuard(g))
	e.GET("/chats/:id", func(c echo.Context) error {
		c.Request().SetPathValue("id", c.Param("id"))
		g.Resume(c.Response(), c.Request())
		return nil
	})
	return e
}
