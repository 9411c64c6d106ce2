package middleware_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func TestFullResponseMemoryRejectsOnlyNewRequests(t *testing.T) {
	t.Parallel()
	for name, feature := range map[string]middleware.Option{
		"join":   middleware.WithJoin(join.New(nil)),
		"replay": middleware.WithReplay(replay.New(nil, time.Hour, replay.WithMaxResponse(4<<20))),
	} {
		var events guardtest.Events
		var handler http.Handler
		post := func(user string) *httptest.ResponseRecorder {
			w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
			r.Header = http.Header{"User": {user}, "Idempotency-Key": {"k"}}
			handler.ServeHTTP(w, r)
			return w
		}
		large := sitetest.Noise(2 << 20)
		guard := httplock.New(memlock.New(), keyfuncs.Header("User"), feature,
			middleware.WithResponseMemory(1<<20), middleware.WithObserver(events.Observe))
		handler = guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("User") == "large" {
				_, _ = io.WriteString(w, large)
				assert.Equal(t, http.StatusServiceUnavailable, post("new").Code, name)
			}
		}))

		require.Equal(t, len(large), post("large").Body.Len(), name)
		assert.ErrorContains(t, guardtest.Await[lock.Degraded](t, &events).Err, "WithResponseMemory", name)
		assert.Equal(t, http.StatusOK, post("new").Code, "%s: the rejection must leave no claim", name)
		if name == "replay" {
			assert.Equal(t, "true", post("large").Header().Get(replay.ReplayedHeader))
		}
	}
}
