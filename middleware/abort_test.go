package middleware_test

import (
	"context"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// The clean-up after a panic also aborts the response, so it must not run for this handler. A
// ResponseRecorder has no connection, so the guard reports each abort as connection_hidden.
func TestHandlerThatReturnsAfterARejectedCallIsNotTreatedAsAPanic(t *testing.T) {
	provider := serve(t, http1, http.HandlerFunc(nothing))
	client := &http.Client{Transport: quota.Transport(provider.Client().Transport)}
	givesUp := func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/x-ndjson")
		write(w, `{"text":"half"}`+"\n")

		tooExpensive := strings.NewReader(`{"model":"m","max_tokens":2000000000,"messages":[]}`)
		call, err := http.NewRequestWithContext(r.Context(), http.MethodPost, provider.URL+"/v1/chat/completions", tooExpensive)
		require.NoError(t, err)
		call.Header.Set("Content-Type", "application/json")
		resp, err := client.Do(call)
		require.NoError(t, err)
		defer resp.Body.Close()
		require.Equal(t, http.StatusTooManyRequests, resp.StatusCode)
	}

	var seen guardtest.Events
	g := newGuard(t, memlock.New(), withTokenQuota(quota.WithTransport()), middleware.WithObserver(seen.Observe))
	r := post(nil).WithContext(context.WithValue(t.Context(), http.ServerContextKey, new(http.Server)))
	assert.PanicsWithValue(t, http.ErrAbortHandler, func() { recordResponse(g, r, givesUp) })
	assert.Equal(t, "guard/connection_hidden", seen.Problems(), "the response is aborted once")
}
