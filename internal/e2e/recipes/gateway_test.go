package recipes_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/fakemodel"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
)

// This file runs the gateway of docs/guides/gateway.md.

func startGateway(t *testing.T, monthlyTokens int64, provider http.HandlerFunc) *httptest.Server {
	upstream, err := url.Parse(sitetest.Serve(t, provider, false).URL)
	require.NoError(t, err)
	budget, err := gatewayBudget(sitetest.OpenLocks(t, redistest.Start(t)), user, monthlyTokens)
	require.NoError(t, err)

	authenticate := func(next http.Handler) http.Handler { return next }
	mux := http.NewServeMux()
	addGateway(mux, upstream, "provider-key", authenticate, user, budget)
	return sitetest.Serve(t, mux, false)
}

func TestGatewayChargesWithoutALock(t *testing.T) {
	var calls atomic.Int32
	finish := make(chan struct{})
	gateway := startGateway(t, 2*fakemodel.Chat.Tokens, func(w http.ResponseWriter, r *http.Request) {
		calls.Add(1)
		request, _ := io.ReadAll(r.Body)
		w.Header().Set("Set-Cookie", "cdn=1")
		w.Header().Set("Content-Type", fakemodel.Chat.ContentType)
		_, _ = io.WriteString(w, fakemodel.Chat.Head)
		_ = http.NewResponseController(w).Flush()
		select {
		case <-finish:
			_, _ = io.WriteString(w, fakemodel.Chat.Tail(string(request)))
		case <-r.Context().Done():
		}
	})

	start := func(query string) *http.Response {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, gateway.URL+"/v1/chat/completions?"+query, nil)
		require.NoError(t, err)
		for _, change := range []sitetest.Change{jsonBody, sitetest.Set("X-User", "ann"), sitetest.Body(fakemodel.Chat.Request)} {
			change(r)
		}
		response, err := gateway.Client().Do(r)
		require.NoError(t, err)
		return response
	}

	// One user runs two different calls concurrently, and a duplicate shares the first.
	running := []*http.Response{start("a"), start("b"), start("a")}
	assert.Equal(t, "joined", running[2].Header.Get(middleware.RoleHeader))

	close(finish)
	for _, response := range running {
		assert.Contains(t, sitetest.Read(response, nil).Text, fakemodel.LastText)
	}

	denied := sitetest.Read(start("c"), nil)
	assert.Equal(t, http.StatusTooManyRequests, denied.StatusCode)
	assert.Contains(t, denied.Text, `"reason":"insufficient_quota"`)
	assert.EqualValues(t, 2, calls.Load())
}

func TestGatewayLimitsConcurrentCallsWithoutAnOutputLimit(t *testing.T) {
	var calls atomic.Int32
	gateway := startGateway(t, 1_000_000, func(w http.ResponseWriter, r *http.Request) {
		calls.Add(1)
		_, _ = io.ReadAll(r.Body)
		w.Header().Set("Content-Type", fakemodel.Chat.ContentType)
		_, _ = io.WriteString(w, fakemodel.Chat.Head)
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	})

	var statuses []int
	for i, name := range []string{"ann", "ann", "ann", "ann", "ann", "bob"} {
		body := fmt.Sprintf(`{"model":"m","stream":true,"messages":[{"role":"user","content":"%d"}]}`, i)
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, gateway.URL+"/v1/chat/completions", nil)
		require.NoError(t, err)
		for _, change := range []sitetest.Change{jsonBody, sitetest.Set("X-User", name), sitetest.Body(body)} {
			change(r)
		}
		response, err := gateway.Client().Do(r)
		require.NoError(t, err)
		defer response.Body.Close()
		statuses = append(statuses, response.StatusCode)
	}
	assert.Equal(t, []int{200, 200, 200, 200, 429, 200}, statuses)
	assert.EqualValues(t, 5, calls.Load())
}

func TestGatewayPassesOnlyNamedHeadersAndRoutes(t *testing.T) {
	const providerError = `{"error":{"code":"insufficient_quota"}}` // no reason, unlike the budget's denial
	gateway := startGateway(t, 2*fakemodel.Chat.Tokens, func(w http.ResponseWriter, r *http.Request) {
		assert.Equal(t, "Bearer provider-key", r.Header.Get("Authorization"))
		assert.NotContains(t, fmt.Sprint(r.URL, r.Header), "private")

		for _, name := range []string{"Set-Cookie", "Openai-Organization", "X-Ratelimit-Remaining-Requests"} {
			w.Header().Set(name, "private")
		}
		w.Header().Set("Retry-After", "7")
		w.WriteHeader(http.StatusTooManyRequests)
		_, _ = io.WriteString(w, providerError)
	})
	post := func(path string) sitetest.Answer {
		answer := sitetest.Post(gateway.Client(), gateway.URL+path, jsonBody, sitetest.Body(fakemodel.Chat.Request),
			sitetest.Set("X-User", "private"), sitetest.Set("Cookie", "session=private"), sitetest.Set("Authorization", "Bearer private"))
		require.NoError(t, answer.Err)
		return answer
	}

	answer := post("/v1/chat/completions?access_token=private")
	assert.Equal(t, providerError, answer.Text)
	assert.Equal(t, "7", answer.Header.Get("Retry-After"))
	assert.NotContains(t, fmt.Sprint(answer.Header), "private")

	assert.Equal(t, http.StatusNotFound, post("/v1/batches").StatusCode)
}
