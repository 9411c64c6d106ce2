package quota_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"time"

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

	key := keyfuncs.Join(keyfuncs.Const("user"), keyfuncs.Header("X-User"))
	guarded := httplock.New(locks, key, middleware.WithQuota(budget),
		middleware.WithMaxHold(10*time.Minute)) // longer than your longest answer
	model := guarded(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"usage":{"prompt_tokens":1000,"completion_tokens":200}}`)
	}))

	r := httptest.NewRequest(http.MethodPost, "/chat", strings.NewReader(`{"model":"large","messages":[]}`))
	r.Header.Set("X-User", "ann") // in a real service, the authenticated user
	model.ServeHTTP(httptest.NewRecorder(), r)

	balance, err := budget.Balance(context.Background(), quota.Account{Scope: "user", Subject: "ann"}, perUser)
	fmt.Println(quota.Micros(balance.Used), quota.Micros(balance.Left), err)
	// Output: 0.006 4.994 <nil>
}

func ExampleTransport() {
	provider := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"usage":{"prompt_tokens":1000,"completion_tokens":200}}`)
	}))
	defer provider.Close()

	locks, user := memlock.New(), keyfuncs.Header("X-User")
	limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Tokens(50_000, time.Hour)} }
	budget, err := quota.For(locks, []quota.Scope{{Name: "user", Subject: user, Limits: limits}},
		quota.WithTransport(),
		quota.WithCharge(func(_ context.Context, c quota.Call) quota.Micros {
			fmt.Printf("%s: %d in, %d out, estimated: %t\n", c.Model, c.Usage.Input, c.Usage.Output, c.Estimated)
			return c.Cost
		}))
	if err != nil {
		log.Fatal(err)
	}

	client := &http.Client{Transport: quota.Transport(nil)} // In a real service, give this client to the SDK.
	key := keyfuncs.Join(keyfuncs.Const("user"), user)
	guarded := httplock.New(locks, key, middleware.WithQuota(budget),
		middleware.WithMaxHold(10*time.Minute)) // longer than your longest answer
	chat := guarded(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// The request's context leads the transport to the user's budget.
		call, err := http.NewRequestWithContext(r.Context(), http.MethodPost, provider.URL+"/v1/chat/completions",
			strings.NewReader(`{"model":"large","messages":[{"role":"user","content":"Hi"}]}`))
		if err != nil {
			log.Fatal(err)
		}
		answer, err := client.Do(call)
		if err != nil {
			http.Error(w, "the model failed", http.StatusBadGateway)
			return
		}
		defer answer.Body.Close()

		w.WriteHeader(answer.StatusCode)
		if _, err := io.Copy(w, answer.Body); err != nil {
			panic(http.ErrAbortHandler) // Half an answer must not look complete.
		}
	}))

	r := httptest.NewRequest(http.MethodPost, "/chat", nil)
	r.Header.Set("X-User", "ann") // in a real service, the authenticated user
	chat.ServeHTTP(httptest.NewRecorder(), r)
	// Output: large: 1000 in, 200 out, estimated: false
}
