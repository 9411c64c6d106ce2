package stacks_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httputil"
	"net/url"
	"testing"
	"time"

	gintimeout "github.com/gin-contrib/timeout"
	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// testLeftStream checks that the key of a stream is freed long before the minute that other writes get.
func testLeftStream(proxied bool) func(*testing.T, stack) {
	return func(t *testing.T, s stack) {
		stream := streamRows(nil)
		if proxied {
			stream = throughProxy(t, stream)
		}
		a, _ := s.start(t, service{handler: stream})

		require.NoError(t, a.openStream("1").Body.Close())
		guardtest.Await[lock.Released](t, &a.events)
	}
}

func throughProxy(t *testing.T, h handler) handler {
	upstream, err := url.Parse(sitetest.Serve(t, h, false).URL)
	require.NoError(t, err)
	proxy := httputil.NewSingleHostReverseProxy(upstream)
	proxy.ErrorLog = discardLog

	return func(w http.ResponseWriter, r *http.Request) error {
		proxy.ServeHTTP(w, r)
		return nil
	}
}

func TestDisconnectBehindSafeTimeoutsOfGin(t *testing.T) {
	const left, limit = time.Second, 2 * time.Minute
	mounts := map[string]func(guard, handler gin.HandlerFunc) http.Handler{
		"gin-contrib": func(guard, handler gin.HandlerFunc) http.Handler {
			router := gin.New()
			router.POST("/", gintimeout.New(gintimeout.WithTimeout(time.Hour)), guard, handler)
			return router
		},
		"TimeoutHandler": func(guard, handler gin.HandlerFunc) http.Handler {
			router := gin.New()
			router.POST("/", guard, handler)
			return http.TimeoutHandler(router, time.Hour, "")
		},
	}

	for name, mount := range mounts {
		for cancelled, opts := range map[time.Duration][]middleware.Option{left + time.Minute: nil, left + limit: {middleware.WithDetach(limit)}} {
			t.Run(name+"/"+cancelled.String(), func(t *testing.T) {
				bubble.Test(t, func(t *testing.T) {
					var seen guardtest.Events
					guard := ginlock.New(memlock.New(), keyfuncs.Path, append(opts, middleware.WithObserver(seen.Observe))...)
					start := time.Now()
					ended := make(chan time.Duration, 1)
					srv := sitetest.Serve(t, mount(guard, func(c *gin.Context) {
						_, _ = io.Copy(io.Discard, c.Request.Body)
						<-c.Request.Context().Done()
						ended <- time.Since(start)
					}), false)

					ctx, disconnect := context.WithTimeout(t.Context(), left)
					defer disconnect()
					require.Error(t, sitetest.Post(srv.Client(), srv.URL, sitetest.Context(ctx)).Err)
					assert.Equal(t, cancelled, <-ended)
					assert.Empty(t, seen.Problems())
				})
			})
		}
	}
}
