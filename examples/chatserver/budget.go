package main

import (
	"cmp"
	"context"
	"math"
	"net/http"
	"time"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// userScope is empty, because servers without scopes have stored their counters under that name.
// A new service would use "user".
const userScope = ""

// A budget enforces the limits of each user and of the service.
type budget struct {
	*quota.Budget
	limits limits
	money  money
}

func newBudget(locks lock.Locker, l limits, m money) (budget, error) {
	var service []quota.Limit
	if m.total > 0 {
		service = append(service, quota.Cost(m.total, quota.PerMonth(nil)))
	}
	user := l.enabled()
	if m.prices != nil {
		user = append(user, m.userLimit())
	}
	b, err := quota.For(locks, []quota.Scope{
		// A real service would look up the user's plan here.
		{Name: userScope, Subject: userKey, Limits: func(*http.Request) []quota.Limit { return user }},
		{Name: "service", Subject: keyfuncs.Const("all"), Limits: func(*http.Request) []quota.Limit { return service }},
	}, quota.WithPrices(func(model string) (quota.Price, bool) {
		price, ok := m.prices[model]
		return price, ok
	}))
	return budget{b, l, m}, err
}

// userLimit returns the largest possible limit if none is set, because only a limit has a balance.
func (m money) userLimit() quota.Limit {
	return quota.Cost(cmp.Or(m.perUser, maxLimit), quota.PerMonth(nil))
}

// enabled returns the limits whose flags are set.
func (l limits) enabled() (all []quota.Limit) {
	add := func(n int64, limit quota.Limit) {
		if n > 0 {
			all = append(all, limit)
		}
	}
	add(l.requestsPerMinute, quota.Requests(l.requestsPerMinute, time.Minute))
	add(l.tokensPerMinute, quota.Tokens(l.tokensPerMinute, time.Minute))
	add(l.tokensPerMonth, quota.Tokens(l.tokensPerMonth, quota.PerMonth(nil)))
	add(l.concurrent, quota.Concurrent(l.concurrent))
	return all
}

// usageReport is the response of GET /v1/usage. It omits the budget of the service.
type usageReport struct {
	Tokens *monthlyUsage         `json:"tokens,omitempty"`
	Cost   *monthlyUsage         `json:"cost_micros,omitempty"`
	Prices map[string]modelPrice `json:"prices_micros,omitempty"`
}

type monthlyUsage struct {
	Used         int64  `json:"used"`
	Left         *int64 `json:"left"` // null without a limit
	ResetSeconds int64  `json:"reset_seconds"`
}

type modelPrice struct {
	Input      quota.Micros `json:"input"`
	CacheRead  quota.Micros `json:"cache_read,omitempty"`
	CacheWrite quota.Micros `json:"cache_write,omitempty"`
	Output     quota.Micros `json:"output"`
}

// serveUsage responds with the user's balances for this month.
func (b budget) serveUsage(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Cache-Control", "no-store")
	user, err := userKey(r)
	if err != nil {
		chatapi.WriteError(w, chatapi.BadRequest("The request does not name exactly one valid user."))
		return
	}

	report := usageReport{Prices: make(map[string]modelPrice)}
	for model, price := range b.money.prices {
		report.Prices[model] = modelPrice(price)
	}

	if n := b.limits.tokensPerMonth; n > 0 {
		report.Tokens, err = b.usage(r.Context(), user, quota.Tokens(n, quota.PerMonth(nil)), true)
	}
	if b.money.prices != nil && err == nil {
		report.Cost, err = b.usage(r.Context(), user, b.money.userLimit(), b.money.perUser > 0)
	}
	if err != nil {
		w.Header().Set("Retry-After", "1")
		chatapi.WriteError(w, &chatapi.Error{Status: http.StatusServiceUnavailable, Message: "The quota service is unavailable.", Code: "unavailable"})
		return
	}

	chatapi.WriteJSON(w, http.StatusOK, report)
}

func (b budget) usage(ctx context.Context, user string, l quota.Limit, limited bool) (*monthlyUsage, error) {
	balance, err := b.Balance(ctx, quota.Account{Scope: userScope, Subject: user}, l)
	if err != nil {
		return nil, err
	}
	u := &monthlyUsage{Used: balance.Used, ResetSeconds: int64(math.Ceil(balance.Reset.Seconds()))}
	if limited {
		u.Left = &balance.Left
	}
	return u, nil
}
