package leaks_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/go-chi/chi/v5"
	chimw "github.com/go-chi/chi/v5/middleware"
	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/response/respwriter"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestSubrequestDoesNotGetTheOuterRoutingContextOfChi(t *testing.T) {
	api := chi.NewRouter()
	api.Get("/orders/{id}", func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, "read ", chi.URLParam(r, "id")) })
	api.Post("/orders/{id}", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "paid") })
	guarded := httplock.New(memlock.New(), keyfuncs.Path)(api)

	for _, hidden := range []any{nil, (*chi.Context)(nil)} {
		router := chi.NewRouter()
		router.Use(chimw.Timeout(time.Minute))
		router.Post("/batch", func(w http.ResponseWriter, r *http.Request) {
			unrouted := context.WithValue(r.Context(), chi.RouteCtxKey, hidden)
			guarded.ServeHTTP(w, httptest.NewRequestWithContext(unrouted, http.MethodGet, "/orders/7", nil))
		})

		srv := sitetest.Serve(t, http.TimeoutHandler(router, time.Minute, ""), false)
		assert.Equal(t, "read 7", sitetest.Post(srv.Client(), srv.URL+"/batch").Text)
	}
}

func TestOuterMiddlewareSeesThePatternOfASubrouter(t *testing.T) {
	addTimeout := func(h http.Handler) http.Handler { return http.TimeoutHandler(h, time.Hour, "") }
	nothing := func(h http.Handler) http.Handler { return h }

	for name, tt := range map[string]struct {
		around, inside func(http.Handler) http.Handler
		patience       time.Duration
	}{
		"timeout around chi, disconnect": {addTimeout, nothing, time.Second},
		"timeout inside chi":             {nothing, addTimeout, time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				logged := make(chan string, 1)
				logPattern := func(next http.Handler) http.Handler {
					return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
						next.ServeHTTP(w, r)
						logged <- chi.RouteContext(r.Context()).RoutePattern()
					})
				}
				payments := chi.NewRouter()
				payments.Post("/{order}", func(http.ResponseWriter, *http.Request) { time.Sleep(2 * time.Second) })
				router := chi.NewRouter()
				router.With(logPattern, tt.inside, httplock.New(memlock.New(), keyfuncs.Path)).Mount("/pay", payments)
				srv := sitetest.Serve(t, tt.around(router), false)

				client, disconnect := context.WithTimeout(t.Context(), tt.patience)
				defer disconnect()
				sitetest.Post(srv.Client(), srv.URL+"/pay/1", sitetest.Context(client))
				assert.Equal(t, "/pay/{order}", <-logged)
			})
		})
	}
}

// An otherContext stands for the routing context of a version of chi that has other fields.
type otherContext struct{ pattern string }

func (c *otherContext) RoutePattern() string { return c.pattern }

func TestRoutingContextIsCopiedUnlessChiCanBeResettingIt(t *testing.T) {
	ended, cancel := context.WithCancel(t.Context())
	cancel()

	for name, tt := range map[string]struct {
		ctx      context.Context
		original any
		copied   bool
	}{
		"running request": {t.Context(), chi.NewRouteContext(), true},
		"another version": {t.Context(), new(otherContext), true},
		"ended request":   {ended, chi.NewRouteContext(), false},
	} {
		ctx := context.WithValue(tt.ctx, http.ServerContextKey, new(http.Server))
		ctx = context.WithValue(ctx, chi.RouteCtxKey, tt.original)

		loan := respwriter.Borrow(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, http.MethodPost, "/", nil))
		assert.Equal(t, tt.copied, loan.Lend(ctx).Value(chi.RouteCtxKey) != tt.original, name)
	}
}
