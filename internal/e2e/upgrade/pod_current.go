package main

import (
	"net/http"

	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// The current pod takes its store from the Locker, and adds a scope with a cost limit. It must
// still share the usage of the released pods.
func init() {
	newBudget = func(p *pod, _ *redislock.Locker, limits func(*http.Request) []quota.Limit, estimate quota.Option) *quota.Budget {
		cost := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Cost(1e6, quota.PerMonth(nil))} }
		prices := quota.WithPrices(func(string) (quota.Price, bool) { return quota.Price{Input: 3e6, Output: 15e6}, true })
		scopes := []quota.Scope{{Subject: subject, Limits: limits}, {Name: "team", Subject: subject, Limits: cost}}
		return must(quota.For(p.locks, scopes, estimate, prices))
	}
}
