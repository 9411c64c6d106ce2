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
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestSubrequestDoesNotGetTheOuterRoutingContextOfChi(t *testing.T) {
	api := chi.NewRouter()
	api.Get("/orders/{id}", func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, "read ", chi.URLParam(r, "id")) })
	api.Post("/orders/{id}", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "paid") })
	guarded := httplock.New(memlock.New(), keyfuncs.Path)(api)

	router := chi.NewRouter()
	router.Use(chimw.Timeout(time.Minute))
	router.Post("/batch", func(w http.ResponseWriter, r *http.Request) {
		unrouted := context.WithValue(r.Context(), chi.RouteCtxKey, nil)
		guarded.ServeHTTP(w, httptest.NewRequestWithContext(unrouted, http.MethodGet, "/orders/7", nil))
	})

	srv := sitetest.Serve(t, http.TimeoutHandler(router, time.Minute, ""), false)
	assert.Equal(t, "read 7", sitetest.Post(srv.Client(), srv.URL+"/batch").Text)
}
