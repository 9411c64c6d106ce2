//go:build !race

package leaks_test

import (
	"cmp"
	"context"
	"crypto/tls"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"github.com/gin-gonic/gin"
	"github.com/labstack/echo/v4"
	"github.com/quic-go/quic-go/http3"
	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/response/respwriter"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

// The terms of a Loan decide what the guard allows. Too few restrictions leak, and too many let a
// disconnect cancel a payment.
type terms struct{ canEnd, protects, unknown, inRouter bool }

var (
	noGoroutine    = terms{}
	protectsItself = terms{canEnd: true}
	unknown        = terms{canEnd: true, protects: true, unknown: true}
	inRouter       = terms{canEnd: true, protects: true, unknown: true, inRouter: true}
)

func TestTermsOfALoan(t *testing.T) {
	for name, tt := range map[string]struct {
		protocol string
		outer    []wrapper // the outermost first
		want     terms
	}{
		"HTTP/3":                       {protocol: "HTTP3", want: noGoroutine},
		"another package named http3":  {outer: []wrapper{returnAtCancellation, throughPackageHTTP3}, want: unknown},
		"context that cannot end":      {outer: []wrapper{returnAtCancellation, withoutCancel}, want: noGoroutine},
		"hidden writer":                {outer: []wrapper{returnAtCancellation, hideWriter}, want: unknown},
		"hidden context":               {outer: []wrapper{returnAtCancellation, hideContext}, want: unknown},
		"unit test of gin":             {outer: []wrapper{returnAtCancellation, hideWriter, hideContext, throughGin}, want: noGoroutine},
		"unit test of echo middleware": {outer: []wrapper{returnAtCancellation, hideWriter, hideContext, throughEchoWithoutRouting}, want: noGoroutine},
		"TimeoutHandler":               {outer: []wrapper{timeoutHandler}, want: protectsItself},
		"TimeoutHandler around gin":    {outer: []wrapper{timeoutHandler, throughGin}, want: protectsItself},
		"TimeoutHandler in gin.WrapH":  {outer: []wrapper{throughGin, timeoutHandler}, want: unknown},
		"TimeoutHandler in echo":       {outer: []wrapper{throughEchoWithoutRouting, timeoutHandler}, want: inRouter},
		"echo's chain, hidden writer":  {outer: []wrapper{timeoutHandler, throughEchoWithoutRouting, hideWriter}, want: inRouter},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				got := make(chan terms, 1)
				var h http.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					loan := respwriter.Borrow(w, r)
					got <- terms{canEnd: loan.CanEnd(), protects: loan.Protect(w) != w, unknown: loan.Unknown, inRouter: loan.InRouter}
				})
				for _, wrap := range slices.Backward(tt.outer) {
					h = wrap(h)
				}

				client, url := protocols[cmp.Or(tt.protocol, "HTTP1")](t, h)
				sitetest.Post(client, url+"/")
				assert.Equal(t, tt.want, <-got)
			})
		})
	}
}

func withoutCancel(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		next.ServeHTTP(w, r.WithContext(context.WithoutCancel(r.Context())))
	})
}

func hideContext(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()
		next.ServeHTTP(w, r.WithContext(ctx))
	})
}

func hideWriter(next http.Handler) http.Handler {
	return http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { next.ServeHTTP(httptest.NewRecorder(), r) })
}

func throughGin(next http.Handler) http.Handler {
	gin.SetMode(gin.ReleaseMode)
	router := gin.New()
	router.POST("/", gin.WrapH(next))
	return router
}

func throughEchoWithoutRouting(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_ = echo.WrapHandler(next)(echo.New().NewContext(r, w))
	})
}

// throughPackageHTTP3 leaves a frame like that of an application's own package with this name.
func throughPackageHTTP3(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		config := http3.ConfigureTLSConfig(&tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			next.ServeHTTP(w, r)
			return nil, nil
		}})
		_, _ = config.GetConfigForClient(nil)
	})
}
