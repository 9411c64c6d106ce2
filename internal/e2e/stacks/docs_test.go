package stacks_test

import (
	"net/http"

	"github.com/gin-contrib/gzip"
	"github.com/gin-gonic/gin"
	"github.com/go-chi/chi/v5"
	chimw "github.com/go-chi/chi/v5/middleware"
	"github.com/labstack/echo/v4"
	echo5 "github.com/labstack/echo/v5"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/middleware"
)

// This file holds the set-ups that docs/reference/routers.md shows.

func serveMuxRouter(guard *middleware.Guard, pay http.HandlerFunc) http.Handler {
	mux := http.NewServeMux()
	mux.Handle("POST /orders/{id}", httplock.Wrap(guard)(pay))
	return mux
}

func ginRouter(guard *middleware.Guard, pay gin.HandlerFunc) http.Handler {
	router := gin.New()
	router.Use(gin.Logger(), gzip.Gzip(gzip.DefaultCompression), gin.Recovery(), ginlock.QuietAborts())
	router.POST("/orders/:id", ginlock.Wrap(guard), pay)
	return router
}

func chiRouter(guard *middleware.Guard, pay http.HandlerFunc) http.Handler {
	// import chimw "github.com/go-chi/chi/v5/middleware"
	router := chi.NewRouter()
	router.Use(chimw.RequestID, chimw.Logger, chimw.Recoverer, chimw.Compress(5))
	router.With(httplock.Wrap(guard)).Post("/orders/{id}", pay)
	return router
}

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

// import echo5 "github.com/labstack/echo/v5"
func echo5Guard(guard *middleware.Guard) echo5.MiddlewareFunc {
	return func(next echo5.HandlerFunc) echo5.HandlerFunc {
		handler := echo5.WrapMiddleware(httplock.Wrap(guard))(func(c *echo5.Context) error {
			err := next(c)
			if err != nil && c.Request().Context().Err() == nil {
				c.Echo().HTTPErrorHandler(c, err) // Write the error inside the guard.
			}
			return err
		})
		return func(c *echo5.Context) error {
			request, response := c.Request(), c.Response()
			defer func() {
				// After timeout middleware has returned, c can serve another user.
				if request.Context().Err() == nil || c.Request().URL == request.URL {
					c.SetResponse(response) // Outer middleware must see the guard's denials.
				}
			}()
			return handler(c)
		}
	}
}
