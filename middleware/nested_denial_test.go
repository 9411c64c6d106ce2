package middleware_test

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

const deniedBody = `{"ok":false}`

// constGuard returns a guard for one key. Its denials look like a success.
func constGuard(t *testing.T, l lock.Locker, key string, opts ...middleware.Option) *middleware.Guard {
	opts = append(opts, middleware.WithWait(0), middleware.WithObserver(new(guardtest.Events).Observe))
	opts = append(opts, middleware.WithDeny(func(w http.ResponseWriter, _ *http.Request, d middleware.Denial) {
		w.Header().Set("X-Reason", string(d.Reason))
		write(w, deniedBody)
	}))
	g, err := middleware.NewGuard(l, keyfuncs.Const(key), opts...)
	require.NoError(t, err)
	return g
}

// nestInGin is like nest.
func nestInGin(h http.HandlerFunc, guards ...*middleware.Guard) http.Handler {
	gin.SetMode(gin.TestMode)
	router := gin.New()
	for _, g := range guards {
		router.Use(ginlock.Wrap(g))
	}
	router.POST("/", gin.WrapF(h))
	return router
}

var nestings = map[string]func(http.HandlerFunc, ...*middleware.Guard) http.Handler{"httplock": nest, "ginlock": nestInGin}

func TestRejectionByAnInnerGuardIsNotRecorded(t *testing.T) {
	for adapter, nest := range nestings {
		for name, between := range map[string][]string{"directly": nil, "through plain guards": {"other", "outer"}} {
			t.Run(adapter+" "+name, func(t *testing.T) {
				locks := memlock.New()
				guards := []*middleware.Guard{constGuard(t, locks, "outer", withRecords())}
				for _, key := range append(between, "u1") {
					guards = append(guards, constGuard(t, locks, key))
				}
				h := nest(numbered(), guards...)

				held := hold(t, locks)
				require.Equal(t, deniedBody, postKeyed(t.Context(), h, "k").Body.String())
				require.NoError(t, held.Release(t.Context()))
				assert.Equal(t, "1", postKeyed(t.Context(), h, "k").Body.String(), "the retry runs")
				assert.Equal(t, "1", postKeyed(t.Context(), h, "k").Body.String(), "that run is recorded")
			})
		}
	}
}

func TestHandlerThatAnInnerGuardHasStoppedDoesNotRunAgain(t *testing.T) {
	for adapter, nest := range nestings {
		t.Run(adapter, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				locks := memlock.New()
				h := nest(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() },
					constGuard(t, locks, "outer", withRecords()),
					constGuard(t, locks, "other"),
					constGuard(t, locks, "u1", middleware.WithMaxHold(time.Second)))
				for _, want := range []middleware.Reason{middleware.MaxHold, middleware.CutShort} {
					assert.EqualValues(t, want, postKeyed(t.Context(), h, "k").Header().Get("X-Reason"))
				}
			})
		})
	}
}

func TestRejectedSubrequestDoesNotPreventTheRecord(t *testing.T) {
	locks, charge := memlock.New(), numbered()
	notify := wrap(constGuard(t, locks, "u1"), nothing)
	h := wrap(constGuard(t, locks, "outer", withRecords()), func(w http.ResponseWriter, r *http.Request) {
		charge(w, r)
		notified := httptest.NewRecorder()
		notify.ServeHTTP(notified, r)
		assert.Equal(t, deniedBody, notified.Body.String())
	})

	held := hold(t, locks)
	for range 2 {
		assert.Equal(t, "1", postKeyed(t.Context(), h, "k").Body.String())
	}
	require.NoError(t, held.Release(t.Context()))
}
