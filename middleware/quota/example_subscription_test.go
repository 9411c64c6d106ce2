package quota_test

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// A subscription is a row of your database. A user without a subscription has the zero value.
type subscription struct {
	Plan   string
	Active bool      // false after the subscription has ended, or if a renewal is not paid
	Anchor time.Time // stored once; with Stripe, the first time.Unix(sub.BillingCycleAnchor, 0)
}

type subscriptionKey struct{}

// allowance returns the limit of a subscription. Pass the same limit to Balance, Adjust and jobs.
func allowance(sub subscription) quota.Limit {
	requests, isPaidPlan := map[string]int64{"basic": 3, "pro": 5}[sub.Plan]
	if !isPaidPlan || !sub.Active {
		return quota.Requests(1, quota.PerMonth(nil))
	}
	return quota.Requests(requests, quota.PerMonthFrom(sub.Anchor))
}

// Each subscriber gets the allowance of a plan in each billing period. Other users get a small
// allowance in each calendar month.
func ExamplePerMonthFrom() {
	locks := memlock.New()
	user := keyfuncs.Header("X-User") // in a real service, the authenticated user
	limits := func(r *http.Request) []quota.Limit {
		sub, _ := r.Context().Value(subscriptionKey{}).(subscription)
		return []quota.Limit{allowance(sub)}
	}
	budget, err := quota.For(locks, []quota.Scope{{Name: "user", Subject: user, Limits: limits}})
	if err != nil {
		log.Fatal(err)
	}

	guarded := httplock.New(locks, keyfuncs.Join(keyfuncs.Const("user"), user), middleware.WithQuota(budget))
	chat := guarded(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "an answer") }))

	askFourTimes := func(name string, sub subscription) (statuses []int) {
		for range 4 {
			w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/chat", nil)
			r.Header.Set("X-User", name)

			// limits cannot return an error, so a real service loads the subscription in middleware
			// before the guard. In gin, assign the new request to c.Request.
			r = r.WithContext(context.WithValue(r.Context(), subscriptionKey{}, sub))
			chat.ServeHTTP(w, r)
			statuses = append(statuses, w.Code)
		}
		return statuses
	}

	ann := subscription{Plan: "basic", Active: true, Anchor: time.Date(2026, 1, 30, 14, 5, 9, 0, time.UTC)}
	fmt.Println("basic plan:", askFourTimes("ann", ann))

	ann.Plan = "pro" // The anchor stays, so the three requests still count.
	fmt.Println("after an upgrade:", askFourTimes("ann", ann))

	fmt.Println("no subscription:", askFourTimes("bob", subscription{}))
	// Output:
	// basic plan: [200 200 200 429]
	// after an upgrade: [200 200 429 429]
	// no subscription: [200 429 429 429]
}
