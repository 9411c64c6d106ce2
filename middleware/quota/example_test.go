package quota_test

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

func ExampleFor() {
	locks := memlock.New()
	perUser, total := quota.Cost(5_000_000, quota.PerMonth(nil)), quota.Cost(900_000_000, quota.PerMonth(nil))
	budget, err := quota.For(locks, []quota.Scope{
		{Name: "user", Subject: keyfuncs.Header("X-User"), Limits: func(*http.Request) []quota.Limit { return []quota.Limit{perUser} }},
		{Name: "service", Subject: keyfuncs.Const("all"), Limits: func(*http.Request) []quota.Limit { return []quota.Limit{total} }},
	}, quota.WithPrices(func(model string) (quota.Price, bool) {
		return quota.Price{Input: 3_000_000, Output: 15_000_000}, model == "large"
	}))
	if err != nil {
		log.Fatal(err)
	}
	guard := httplock.New(locks, keyfuncs.Header("X-User"), middleware.WithQuota(budget))
	model := guard(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"usage":{"prompt_tokens":1000,"completion_tokens":200}}`)
	}))

	r := httptest.NewRequest(http.MethodPost, "/chat", strings.NewReader(`{"model":"large","messages":[]}`))
	r.Header.Set("X-User", "ann") // in a real service, the authenticated user
	model.ServeHTTP(httptest.NewRecorder(), r)

	balance, err := budget.Balance(context.Background(), quota.Account{Scope: "user", Subject: "ann"}, perUser)
	fmt.Println(quota.Micros(balance.Used), quota.Micros(balance.Left), err)
	// Output: 0.006 4.994 <nil>
}
