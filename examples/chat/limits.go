package main

import (
	"errors"
	"net/http"

	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/slots"
)

func newLimits(locks lock.Locker, cfg config) ([]middleware.Option, error) {
	monthly := func(*http.Request) []quota.Limit {
		return []quota.Limit{quota.Cost(5_000_000, quota.PerMonth(nil))} // 5.00
	}
	price := func(model string) (quota.Price, bool) { return cfg.price, model == cfg.modelName }
	budget, budgetErr := quota.For(locks, []quota.Scope{{Name: "user", Subject: user, Limits: monthly}},
		quota.WithPrices(price), quota.WithTransport())
	pool, poolErr := slots.New(locks, slots.Config{Name: "model", Size: 20, PerTenant: 2})
	if err := errors.Join(budgetErr, poolErr); err != nil {
		return nil, err
	}
	return []middleware.Option{middleware.WithQuota(budget), middleware.WithSlots(pool, user)}, nil
}
