package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/slots"
)

// This file may use only the API of release fc3b53a.
func init() {
	setups["slots"] = (*pod).useSlots
	for _, setup := range []string{"redislock", "redsynclock"} {
		laterRoutes[setup] = append(laterRoutes[setup], (*pod).addPresets, (*pod).addOnce, (*pod).addChat, (*pod).addCostBudget)
	}
	laterRoutes["pglock"] = append(laterRoutes["pglock"], (*pod).addPresets, (*pod).addOnce)

	// This budget takes its store from the Locker, and has a further scope. It must still share
	// the usage of the earlier releases.
	newBudget = func(p *pod, _ *redislock.Locker, limits func(*http.Request) []quota.Limit, estimate quota.Option) *quota.Budget {
		team := quota.Scope{Name: "team", Subject: subject, Limits: only(quota.Cost(1e6, quota.PerMonth(nil)))}
		return must(quota.For(p.locks, []quota.Scope{{Subject: subject, Limits: limits}, team}, estimate, prices))
	}
}

const (
	inputPrice, outputPrice = 3, 15 // micros per token
	monthlyCost             = 250
)

var prices = quota.WithPrices(func(string) (quota.Price, bool) {
	return quota.Price{Input: inputPrice * 1e6, Output: outputPrice * 1e6}, true
})

func only(l quota.Limit) func(*http.Request) []quota.Limit {
	return func(*http.Request) []quota.Limit { return []quota.Limit{l} }
}

// addCostBudget also serves the used amounts of both scopes at /balance.
func (p *pod) addCostBudget() {
	tokens, cost := quota.Tokens(1000, quota.PerMonth(nil)), quota.Cost(monthlyCost, quota.PerMonth(nil))
	scopes := []quota.Scope{
		{Name: "user", Subject: subject, Limits: only(tokens)},
		{Name: "service", Subject: keyfuncs.Const("all"), Limits: only(cost)},
	}
	estimate := func(*http.Request, []byte) quota.Estimate { return quota.Estimate{Prompt: reservedTokens} }
	budget := must(quota.For(p.locks, scopes, quota.WithEstimate(estimate), prices))
	p.route("cost", p.relay, middleware.WithQuota(budget))
	p.mux.HandleFunc("/balance", func(w http.ResponseWriter, r *http.Request) {
		user := must(budget.Balance(r.Context(), quota.Account{Scope: "user", Subject: "ann"}, tokens))
		service := must(budget.Balance(r.Context(), quota.Account{Scope: "service", Subject: "all"}, cost))
		fmt.Fprintf(w, "%d tokens, %d micros", user.Used, service.Used)
	})
}

// presetOptions make a request for a held key fail immediately.
var presetOptions = []middleware.Option{middleware.WithTTL(5 * time.Minute), middleware.WithWait(0)}

func (p *pod) addPresets() {
	key, accept := keyfuncs.PathValue("key"), func(*http.Request, []byte) error { return nil }
	payments := must(preset.Payments(p.locks, preset.PaymentsConfig{User: subject, Resource: key}, presetOptions...))
	webhook := must(preset.Webhook(p.locks, preset.WebhookConfig{Source: "shop:eu", EventID: key, Verify: accept}, presetOptions...))
	p.mux.Handle("POST /payments/{key}", httplock.Wrap(payments)(http.HandlerFunc(p.relay)))
	p.mux.Handle("POST /webhook/{key}", httplock.Wrap(webhook)(http.HandlerFunc(p.relay)))
}

func (p *pod) addChat() {
	guard := must(preset.Chat(p.locks, preset.ChatConfig{User: subject, Session: keyfuncs.PathValue("key")}, presetOptions...))
	p.mux.Handle("POST /chat/{key}", httplock.Wrap(guard)(http.HandlerFunc(p.relay)))
	p.mux.HandleFunc("GET /chat/{key}", guard.Resume)
	p.mux.HandleFunc("POST /chat/{key}/stop", guard.Stop)
}

// addOnce serves once.Do at /once/{key}. The function fails if the work responds with "fail", and
// panics if the work responds with "panic".
func (p *pod) addOnce() {
	runner := must(once.New(p.locks, "jobs", time.Hour, once.WithTTL(5*time.Minute)))
	p.mux.HandleFunc("POST /once/{key}", func(w http.ResponseWriter, r *http.Request) {
		defer func() {
			if recover() != nil {
				w.WriteHeader(http.StatusInternalServerError)
			}
		}()
		result, _, err := once.Do(r.Context(), runner, r.PathValue("key"), func(ctx context.Context) (string, error) {
			id, _ := once.OperationID(ctx)
			w.Header().Set("Operation", id)
			work := httptest.NewRecorder()
			p.relay(work, r.WithContext(ctx))
			switch work.Body.String() {
			case "fail":
				return "", errors.New("the work failed")
			case "panic":
				panic("the work panicked")
			}
			return work.Body.String(), nil
		})
		switch {
		case errors.Is(err, once.ErrInProgress):
			w.WriteHeader(http.StatusConflict)
		case errors.Is(err, once.ErrOutcomeUnknown):
			w.WriteHeader(http.StatusGone)
		case err != nil:
			http.Error(w, err.Error(), http.StatusBadGateway)
		default:
			w.WriteHeader(http.StatusCreated)
			fmt.Fprint(w, result)
		}
	})
}

// useSlots keeps the locks in memory, so that only the pool uses Redis.
func (p *pod) useSlots(addr string) {
	p.locks = memlock.New()
	pool := must(slots.New(must(redislock.New(redisClient(addr))), slots.Config{Name: "model", Size: 3, PerTenant: 1, Wait: time.Minute}))
	p.route("slots", p.relay, middleware.WithSlots(pool, keyfuncs.Query("tenant")))
}
