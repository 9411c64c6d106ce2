package middleware_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

var asFirefox = sitetest.Set("User-Agent", firefox)

// serveHTTP2 sends one request to route over HTTP/2, and waits until route has returned.
func serveHTTP2(t *testing.T, route http.Handler, changes ...sitetest.Change) sitetest.Answer {
	returned := make(chan struct{})
	srv := sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer close(returned)
		route.ServeHTTP(w, r)
	}), true)

	got := fetch(srv, changes...)
	<-returned
	return got
}

func TestHTTP2AbortIsReportedIfFirefoxGetsNoHeader(t *testing.T) {
	fullBuffer := strings.Repeat("x", 4096)
	for name, tt := range map[string]struct {
		handler    http.HandlerFunc
		getsHeader bool
	}{
		"interrupt":              {steps(writes("saved"), isInterrupted), false},
		"interrupt and an abort": {steps(isInterrupted, aborts), false},
		"panic":                  {writeAndPanic, false},
		"full buffer":            {steps(writes(fullBuffer), isInterrupted), false},
		"overflow":               {steps(writes(fullBuffer), writes("x"), isInterrupted), true},
		"flush":                  {steps(writes("saved"), flushes, isInterrupted), true},
	} {
		for _, mounting := range []string{"bare", "gin recovery and wrapper"} {
			for feature, option := range features {
				t.Run(name+"/"+mounting+"/"+feature, func(t *testing.T) {
					var seen guardtest.Events
					g := newGuard(t, guardtest.NewLosable(), option(), middleware.WithObserver(seen.Observe))

					serveHTTP2(t, mountings[mounting](g, tt.handler), asFirefox)
					want := 1
					if tt.getsHeader {
						want = 0
					}
					assert.Equal(t, want, strings.Count(seen.Problems(), "guard/http2_abort"))
				})
			}
		}
	}
}

func TestHTTP2AbortWarnsOnceAndSendsNoHeader(t *testing.T) {
	var seen guardtest.Events
	observe := middleware.WithObserver(seen.Observe)
	inner := wrap(newGuard(t, guardtest.NewLosable(), observe), steps(writes("saved"), isInterrupted))
	route := wrap(newGuard(t, memlock.New(), observe), inner.ServeHTTP)

	for range 2 {
		assert.Nil(t, serveHTTP2(t, route, asFirefox).Response)
	}
	assert.Equal(t, "guard/http2_abort guard/http2_abort", seen.Problems())
	warnings := guardtest.Of[lock.Degraded](&seen)
	require.Len(t, warnings, 1)
	assert.ErrorContains(t, warnings[0].Err, "HTTP/1.1")
	assert.ErrorContains(t, warnings[0].Err, "WithReplay")
}

func TestAbortIsNotReportedIfNoRepeatRuns(t *testing.T) {
	var seen guardtest.Events
	g := newGuard(t, guardtest.NewLosable(), withRecords(), middleware.WithObserver(seen.Observe))
	route := wrap(g, steps(writes("saved"), isInterrupted))

	require.Error(t, serveHTTP2(t, route, sitetest.Set("User-Agent", chromium)).Err)
	assert.Empty(t, seen.Problems(), "another browser")

	require.Error(t, serveHTTP2(t, route, asFirefox, sitetest.Set("Idempotency-Key", "k")).Err)
	assert.Empty(t, seen.Problems(), "replay recognises the repeat")

	requireDenial(t, fetch(serve(t, http1, route), asFirefox), http.StatusConflict, middleware.Interrupted)
	assert.Empty(t, seen.Problems(), "HTTP/1")
}
