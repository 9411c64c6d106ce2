package middleware_test

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

func TestNestedGuardsChargeOnce(t *testing.T) {
	locks := memlock.New()
	budget := middleware.WithQuota(quota.New(nil, user, func(*http.Request) []quota.Limit {
		return []quota.Limit{quota.Requests(1, time.Hour)}
	}))
	h := wrap(newGuard(t, locks, budget), nothing)
	h = wrap(newGuard(t, locks, budget), h.ServeHTTP)
	h = wrap(newGuard(t, locks), h.ServeHTTP)
	for _, status := range []int{http.StatusOK, http.StatusTooManyRequests} {
		w := httptest.NewRecorder()
		h.ServeHTTP(w, post(nil))
		require.Equal(t, status, w.Code)
	}
}
