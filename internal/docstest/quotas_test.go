package docstest_test

import (
	"log"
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
)

// The functions in this file are the code of docs/reference/quotas.md.

func quotaSetup(locks lock.Locker, key, user keyfuncs.Func) func(http.Handler) http.Handler {
	// import "github.com/reqlock/reqlock/middleware/quota"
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
	guard := httplock.New(locks, key, middleware.WithQuota(budget))
	return guard
}

func quotaPlans(locks lock.Locker, key keyfuncs.Func) gin.HandlerFunc {
	plan := ginlock.Value("plan") // your authentication calls c.Set("plan", "pro")
	limits := func(r *http.Request) []quota.Limit {
		if name, _ := plan(r); name == "pro" {
			return []quota.Limit{quota.Requests(60, time.Minute)}
		}
		return []quota.Limit{quota.Requests(5, time.Minute)}
	}
	budget, err := quota.For(locks, []quota.Scope{{Name: "user", Subject: ginlock.Value("user"), Limits: limits}})
	if err != nil {
		log.Fatal(err)
	}
	guard := ginlock.New(locks, key, middleware.WithQuota(budget))
	return guard
}

func quotaEstimate(locks lock.Locker, scopes []quota.Scope) (*quota.Budget, error) {
	estimate := func(r *http.Request, body []byte) quota.Estimate {
		if r.URL.Path == "/summaries" {
			return quota.Estimate{Prompt: 100, Completion: 2_000} // or quota.Unknown
		}
		return quota.EstimateOpenAI(r, body) // the default, for all supported APIs
	}
	budget, err := quota.For(locks, scopes, quota.WithEstimate(estimate))
	return budget, err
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

func TestQuotaDocsPlans(t *testing.T) {
	gin.SetMode(gin.TestMode)
	router := gin.New()
	authenticate := func(c *gin.Context) { c.Set("user", c.Query("user")); c.Set("plan", c.Query("plan")) }
	router.POST("/", authenticate, quotaPlans(memlock.New(), keyfuncs.Path), func(*gin.Context) {})
	for query, left := range map[string]string{"user=a&plan=pro": "59", "user=b": "4"} {
		w := httptest.NewRecorder()
		router.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/?"+query, nil))
		require.Equal(t, left, w.Header().Get("X-RateLimit-Remaining-Requests"), query)
	}
}

func TestQuotaDocsEstimate(t *testing.T) {
	locks, limits := memlock.New(), func(*http.Request) []quota.Limit { return []quota.Limit{quota.Tokens(3_000, time.Hour)} }
	budget, err := quotaEstimate(locks, []quota.Scope{{Subject: keyfuncs.Path, Limits: limits}})
	require.NoError(t, err)
	w, guard := httptest.NewRecorder(), httplock.New(locks, keyfuncs.Path, middleware.WithQuota(budget))
	guard(http.NotFoundHandler()).ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/summaries", nil))
	require.Equal(t, "900", w.Header().Get("X-RateLimit-Remaining-Tokens"))
}
