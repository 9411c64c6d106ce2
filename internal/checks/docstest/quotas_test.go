package docstest_test

import (
	"log"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// The functions in this file are the code of docs/reference/quotas.md.

func quotaSetup(locks lock.Locker, key, user keyfuncs.Func) func(http.Handler) http.Handler {
	limits := func(*http.Request) []quota.Limit {
		return []quota.Limit{
			quota.Requests(60, time.Minute),
			quota.Tokens(5_000_000, quota.PerMonth(nil)), // calendar month in UTC
			quota.Concurrent(4),
		}
	}
	budget, err := quota.For(locks, []quota.Scope{{Name: "user", Subject: user, Limits: limits}})
	if err != nil {
		log.Fatal(err)
	}
	guarded := httplock.New(locks, key, middleware.WithQuota(budget))
	return guarded
}

func quotaSettle(r *http.Request, tokens int64) (err error) {
	if reservation, ok := quota.From(r.Context()); ok {
		err = reservation.Settle(r.Context(), tokens)
	}
	return err
}

func TestQuotaDocsSettle(t *testing.T) {
	guard := quotaSetup(memlock.New(), keyfuncs.Path, keyfuncs.RemoteIP())
	h := guard(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { require.NoError(t, quotaSettle(r, 100)) }))
	for _, left := range []string{"5000000", "4999900"} {
		w := httptest.NewRecorder()
		h.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/", nil))
		require.Equal(t, left, w.Header().Get("X-RateLimit-Remaining-Tokens"))
	}
}
