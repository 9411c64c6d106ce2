package middleware_test

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/testdata/gofiber/adaptor"
)

// payBehindFiber sends a payment that the handler declines, and returns the response.
func payBehindFiber(g *middleware.Guard) *httptest.ResponseRecorder {
	decline := func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusPaymentRequired) }
	w, r := httptest.NewRecorder(), post(nil)
	r.Header.Set("Idempotency-Key", "k")
	adaptor.HTTPMiddleware(httplock.Wrap(g), decline)(w, r)
	return w
}

func TestFiberAdaptorIsRejectedWithJoinOrReplay(t *testing.T) {
	for name, feature := range map[string]middleware.Option{
		"replay": middleware.WithReplay(replay.New(nil, time.Hour)),
		"join":   middleware.WithJoin(join.New(nil)),
	} {
		t.Run(name, func(t *testing.T) {
			var seen guardtest.Events
			g := newGuard(t, memlock.New(), feature, middleware.WithObserver(seen.Observe))

			assert.Equal(t, http.StatusInternalServerError, payBehindFiber(g).Code)
			assert.Equal(t, http.StatusInternalServerError, payBehindFiber(g).Code, "the retry")
			assert.ErrorContains(t, guardtest.Await[lock.Denied](t, &seen).Err, "serve this route with net/http")
		})
	}
}

func TestFiberAdaptorStillServesAPlainGuard(t *testing.T) {
	assert.Equal(t, http.StatusPaymentRequired, payBehindFiber(newGuard(t, memlock.New())).Code)
}
