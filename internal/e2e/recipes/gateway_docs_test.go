package recipes_test

import (
	"net/http"
	"net/http/httputil"
	"net/url"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// This file holds the code of docs/guides/gateway.md.

func gatewayBudget(locks lock.Locker, user keyfuncs.Func, monthlyTokens int64) (*quota.Budget, error) {
	limits := func(*http.Request) []quota.Limit {
		return []quota.Limit{
			quota.Tokens(monthlyTokens, quota.PerMonth(nil)), // calendar month in UTC
			quota.Concurrent(4),
		}
	}
	budget, err := quota.For(locks, []quota.Scope{{Name: "user", Subject: user, Limits: limits}})
	return budget, err
}

func addGateway(mux *http.ServeMux, upstream *url.URL, providerKey string, authenticate func(http.Handler) http.Handler, user keyfuncs.Func, budget *quota.Budget) {
	proxy := &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.RawQuery = ""
			r.SetURL(upstream)
			r.Out.Header = http.Header{"Authorization": {"Bearer " + providerKey}, "Content-Type": {"application/json"}}
		},
		ModifyResponse: func(r *http.Response) error {
			r.Header = http.Header{
				"Content-Type":   r.Header["Content-Type"],
				"Retry-After":    r.Header["Retry-After"],
				"X-Should-Retry": r.Header["X-Should-Retry"],
			}
			return nil
		},
	}
	guarded := httplock.New(lock.Open, user, middleware.WithQuota(budget),
		middleware.WithJoin(join.New(nil)), middleware.WithCaller(user), middleware.WithBufferedBody())
	// The budget cannot count batches or fine-tuning.
	mux.Handle("POST /v1/chat/completions", authenticate(guarded(proxy)))
}
