//go:build !race

package leaks_test

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/gin-contrib/gzip"
	"github.com/gin-gonic/gin"
	"github.com/labstack/echo/v4"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// In these tests, a hand-written timeout wraps a whole gin router. The handler therefore outlives its
// client, and the header of gin's writer is still the server's.

func forEachTCP(t *testing.T, test func(*testing.T, protocol)) {
	for _, name := range []string{"HTTP1", "HTTP2"} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) { test(t, protocols[name]) })
		})
	}
}

// timeOutGin returns a router with the route POST /pay, behind a hand-written timeout.
func timeOutGin(handlers ...gin.HandlerFunc) http.Handler {
	gin.SetMode(gin.ReleaseMode)
	router := gin.New()
	router.POST("/pay", handlers...)

	return returnAtCancellation(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() { _ = recover() }() // On HTTP/2, gin's own last call panics after the response has ended.
		router.ServeHTTP(w, r)
	}))
}

// A sessionWriter saves the session when the status is set.
type sessionWriter struct{ gin.ResponseWriter }

func (w sessionWriter) WriteHeader(status int) {
	w.Header().Add("Set-Cookie", "session=ann")
	w.ResponseWriter.WriteHeader(status)
}

func TestLateFailureGivesTheNextUserNoStatusAndNoCookie(t *testing.T) {
	for name, mount := range map[string]func(pay, account http.Handler) http.Handler{
		"echo": func(pay, account http.Handler) http.Handler {
			router := echo.New()
			router.POST("/pay", echo.WrapHandler(pay))
			router.POST("/account/:order", echo.WrapHandler(account))
			return router
		},
		"gin": func(pay, account http.Handler) http.Handler {
			router := gin.New()
			router.POST("/pay", gin.WrapH(pay))
			router.POST("/account/:order", gin.WrapH(account))
			return router
		},
	} {
		t.Run(name, func(t *testing.T) {
			forEachTCP(t, func(t *testing.T, serve protocol) {
				sharePools(t)
				declined := false
				saveSession := func(c *gin.Context) { c.Writer = sessionWriter{c.Writer} }
				pay := timeOutGin(saveSession, ginlock.New(memlock.New(), user, middleware.WithDetach(time.Minute)), func(c *gin.Context) {
					time.Sleep(roundTrip)
					c.String(http.StatusPaymentRequired, "declined")
					declined = c.Request.Context().Err() == nil
				})
				s := new(site)
				s.client, s.url = serve(t, mount(pay, plainHandler(account, lastSegment)))

				require.Error(t, s.post("ann", "/pay", roundTrip/2).Err)
				time.Sleep(moment)

				bob := s.post("bob", "/account/2", time.Hour)
				require.NoError(t, bob.Err)
				assert.True(t, declined)
				assert.Equal(t, http.StatusOK, bob.StatusCode)
				assert.Equal(t, "bob has order 2", bob.Text)
				assert.Empty(t, bob.Header.Get("Set-Cookie"))
			})
		})
	}
}

func TestLatePaymentBehindGzipIsReplayed(t *testing.T) {
	for _, status := range []int{http.StatusCreated, http.StatusPaymentRequired} {
		t.Run(fmt.Sprint(status), func(t *testing.T) {
			forEachTCP(t, func(t *testing.T, serve protocol) {
				returns := 0
				guard := ginlock.New(memlock.New(), user, middleware.WithDetach(time.Minute), middleware.WithReplay(replay.New(nil, time.Hour)))
				s := new(site)
				s.client, s.url = serve(t, timeOutGin(gzip.Gzip(gzip.DefaultCompression), guard, func(c *gin.Context) {
					time.Sleep(roundTrip)
					c.String(status, "Ann's receipt")
					returns++
				}))

				require.Error(t, s.post("ann", "/pay", roundTrip/2).Err)
				time.Sleep(roundTrip)
				require.Equal(t, 1, returns, "the handler has panicked")

				retry := s.post("ann", "/pay", roundTrip/2)
				require.NoError(t, retry.Err)
				assert.Equal(t, status, retry.StatusCode)
				assert.Equal(t, "Ann's receipt", retry.Text)
				assert.Equal(t, 1, returns)
			})
		})
	}
}
