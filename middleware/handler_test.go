package middleware_test

import (
	"net/http"
	"net/http/httptest"
	"net/url"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

func TestOuterMiddlewareSeesTheHandlersFormAndPattern(t *testing.T) {
	for name, opts := range map[string][]middleware.Option{
		"lock":            nil,
		"join and replay": {middleware.WithJoin(join.New(nil)), withRecords()},
	} {
		t.Run(name, func(t *testing.T) {
			mux := http.NewServeMux()
			mux.HandleFunc("POST /path", func(_ http.ResponseWriter, r *http.Request) { assert.NoError(t, r.ParseForm()) })
			r := post(strings.NewReader("amount=5"))
			r.Header.Set("Content-Type", "application/x-www-form-urlencoded")

			newGuard(t, memlock.New(), opts...).Serve(httptest.NewRecorder(), r, mux)
			assert.Equal(t, url.Values{"amount": {"5"}}, r.PostForm)
			assert.Equal(t, url.Values{"amount": {"5"}}, r.Form)
			assert.Equal(t, "POST /path", r.Pattern)
		})
	}
}

// Replay hides Accept-Encoding from the handler, and a token quota changes Content-Length.
func TestOuterMiddlewareSeesOnlyTheHandlersChangesToTheHeader(t *testing.T) {
	const body = `{"model":"m","stream":true,"messages":[]}`
	for name, opts := range map[string][]middleware.Option{
		"lock":            nil,
		"join and replay": {middleware.WithJoin(join.New(nil)), withRecords()},
		"quota":           {withLimit(quota.Tokens(100_000, time.Hour))},
	} {
		t.Run(name, func(t *testing.T) {
			r := httptest.NewRequest(http.MethodPost, "/v1/chat/completions", strings.NewReader(body))
			r.Header = http.Header{"X-User-Id": {"u"}, "Accept-Encoding": {"gzip"}, "Content-Length": {strconv.Itoa(len(body))}}
			want := r.Header.Clone()
			want.Set("X-Tenant", "t")
			r.Header.Set("Authorization", "secret")

			recordResponse(newGuard(t, memlock.New(), opts...), r, func(_ http.ResponseWriter, r *http.Request) {
				r.Header.Set("X-Tenant", "t")
				r.Header.Del("Authorization")
			})
			assert.Equal(t, want, r.Header)
		})
	}
}
