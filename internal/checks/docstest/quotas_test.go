package docstest_test

import (
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// The functions in this file are the code of docs/reference/quotas.md.

func quotaSetup(locks lock.Locker, key, user keyfuncs.Func) (func(http.Handler) http.Handler, *http.Client) {
	limits := func(*http.Request) []quota.Limit {
		return []quota.Limit{
			quota.Requests(60, time.Minute),
			quota.Tokens(5_000_000, quota.PerMonth(nil)), // calendar month in UTC
			quota.Concurrent(4),
		}
	}
	budget, err := quota.For(locks, []quota.Scope{{Name: "user", Subject: user, Limits: limits}},
		quota.WithTransport())
	if err != nil {
		log.Fatal(err)
	}
	guarded := httplock.New(locks, key, middleware.WithQuota(budget),
		middleware.WithMaxHold(10*time.Minute)) // longer than your longest answer
	client := &http.Client{Transport: quota.Transport(nil)} // for your model's SDK
	return guarded, client
}

func quotaSettle(r *http.Request, tokens int64) (err error) {
	if reservation, ok := quota.From(r.Context()); ok {
		err = reservation.Settle(r.Context(), tokens)
	}
	return err
}

func TestQuotaDocsSettle(t *testing.T) {
	guard, _ := quotaSetup(memlock.New(), keyfuncs.Path, keyfuncs.RemoteIP())
	h := guard(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { require.NoError(t, quotaSettle(r, 100)) }))
	for _, left := range []string{"5000000", "4999900"} {
		w := httptest.NewRecorder()
		h.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/", nil))
		require.Equal(t, left, w.Header().Get("X-RateLimit-Remaining-Tokens"))
	}
}

func TestQuotaLimitsAHandlerThatIsNotAProxy(t *testing.T) {
	var calls atomic.Int32
	model := sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		calls.Add(1)
		_, _ = io.WriteString(w, `{"usage":{"prompt_tokens":999000,"completion_tokens":1000}}`)
	}), false)

	guarded, client := quotaSetup(memlock.New(), keyfuncs.Path, keyfuncs.RemoteIP())
	defer client.CloseIdleConnections()
	summarize := guarded(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		answer := sitetest.Post(client, model.URL, sitetest.Context(r.Context()), sitetest.Body(`{"model":"large","messages":[]}`))
		require.NoError(t, answer.Err)
		_, _ = io.WriteString(w, "a summary")
	}))

	statuses := map[int]int{}
	for range 8 {
		statuses[call(summarize, "POST /").Code]++
	}
	require.EqualValues(t, 5, calls.Load(), "each call uses a fifth of the quota")
	require.Equal(t, map[int]int{http.StatusOK: 5, http.StatusTooManyRequests: 3}, statuses)
}
