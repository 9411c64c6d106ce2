package reqlock_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// The functions in this file are the code of docs/quotas.md.

func quotaSetup(locks lock.Locker, store *redislock.Locker, key, user keyfuncs.Func) func(http.Handler) http.Handler {
	// import "github.com/reqlock/reqlock/middleware/quota"
	limits := func(*http.Request) []quota.Limit {
		return []quota.Limit{
			quota.Requests(60, time.Minute),
			quota.Tokens(5_000_000, quota.PerMonth(nil)), // calendar month in UTC
			quota.Concurrent(4),
		}
	}
	budget := quota.New(store, user, limits)
	guard := httplock.New(locks, key, middleware.WithQuota(budget))
	return guard
}

func quotaPlans(locks lock.Locker, store *redislock.Locker, key keyfuncs.Func) gin.HandlerFunc {
	plan := ginlock.Value("plan") // your authentication calls c.Set("plan", "pro")
	limits := func(r *http.Request) []quota.Limit {
		if name, _ := plan(r); name == "pro" {
			return []quota.Limit{quota.Requests(60, time.Minute)}
		}
		return []quota.Limit{quota.Requests(5, time.Minute)}
	}
	budget := quota.New(store, ginlock.Value("user"), limits)
	guard := ginlock.New(locks, key, middleware.WithQuota(budget))
	return guard
}

func quotaEstimate(store *redislock.Locker, user keyfuncs.Func, limits func(*http.Request) []quota.Limit) *quota.Budget {
	estimate := func(r *http.Request, body []byte) quota.Estimate {
		if r.URL.Path == "/summaries" {
			return quota.Estimate{Prompt: 100, Completion: 2_000} // or quota.Unknown
		}
		return quota.EstimateOpenAI(r, body) // the default, for all supported APIs
	}
	budget := quota.New(store, user, limits, quota.WithEstimate(estimate))
	return budget
}

func quotaSettle(r *http.Request, tokens int64) (err error) {
	if reservation, ok := quota.From(r.Context()); ok {
		err = reservation.Settle(r.Context(), tokens)
	}
	return err
}

func quotaJob(ctx context.Context, budget *quota.Budget, limits []quota.Limit, summarize func(context.Context) (int64, error)) error {
	reservation, err := budget.Reserve(ctx, "u1", limits, 2_000)
	if err != nil {
		return err // quota.ErrExceeded, lock.ErrUnavailable or the context's cause
	}
	defer reservation.Cancel(ctx) // does nothing after Settle
	tokens, err := summarize(ctx)
	if err != nil {
		return err
	}
	return reservation.Settle(ctx, tokens)
}

func TestQuotaDocsSettle(t *testing.T) {
	guard := quotaSetup(memlock.New(), nil, keyfuncs.Path, keyfuncs.Const("u1"))
	h := guard(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { require.NoError(t, quotaSettle(r, 100)) }))
	for _, left := range []string{"5000000", "4999900"} {
		w := httptest.NewRecorder()
		h.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/", nil))
		require.Equal(t, left, w.Header().Get("X-RateLimit-Remaining-Tokens"))
	}
}

func TestQuotaDocsPlans(t *testing.T) {
	gin.SetMode(gin.TestMode)
	router := gin.New()
	authenticate := func(c *gin.Context) { c.Set("user", c.Query("user")); c.Set("plan", c.Query("plan")) }
	router.POST("/", authenticate, quotaPlans(memlock.New(), nil, keyfuncs.Path), func(*gin.Context) {})
	for query, left := range map[string]string{"user=a&plan=pro": "59", "user=b": "4"} {
		w := httptest.NewRecorder()
		router.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/?"+query, nil))
		require.Equal(t, left, w.Header().Get("X-RateLimit-Remaining-Requests"), query)
	}
}

func TestQuotaDocsJob(t *testing.T) {
	limits := []quota.Limit{quota.Tokens(3_000, time.Hour)}
	budget := quotaEstimate(nil, keyfuncs.Const("u1"), func(*http.Request) []quota.Limit { return limits })
	run := func(err error) error {
		return quotaJob(t.Context(), budget, limits, func(context.Context) (int64, error) { return 1_500, err })
	}
	failure := errors.New("failed")
	require.ErrorIs(t, run(failure), failure)
	require.NoError(t, run(nil), "a failed job costs nothing")
	require.ErrorIs(t, run(nil), quota.ErrExceeded)
}
