package main

import (
	"fmt"
	"net/http"
	"time"

	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/quota"
)

// This file may use only the API of release df9d7461.
func init() {
	for _, setup := range []string{"redislock", "redsynclock"} {
		laterRoutes[setup] = append(laterRoutes[setup], (*pod).addBillingPeriods)
	}
}

// addBillingPeriods also serves the used amounts of both periods at /periods-balance.
func (p *pod) addBillingPeriods() {
	anchor := time.Date(2026, time.January, 31, 9, 30, 15, 0, time.UTC)
	month := quota.Requests(100, quota.PerMonthFrom(anchor))
	week := quota.Requests(100, quota.PerWeekFrom(anchor))
	limits := func(*http.Request) []quota.Limit { return []quota.Limit{month, week} }
	budget := must(quota.For(p.locks, []quota.Scope{{Name: "plan", Subject: subject, Limits: limits}}))

	p.route("periods", p.relay, middleware.WithQuota(budget))
	p.mux.HandleFunc("/periods-balance", func(w http.ResponseWriter, r *http.Request) {
		account := quota.Account{Scope: "plan", Subject: "ann"}
		inMonth := must(budget.Balance(r.Context(), account, month))
		inWeek := must(budget.Balance(r.Context(), account, week))
		fmt.Fprintf(w, "%d in the month, %d in the week", inMonth.Used, inWeek.Used)
	})
}
