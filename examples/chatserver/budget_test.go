package main

import (
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/examples/chatserver/demomodel"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

func TestCostLimitsAndUsage(t *testing.T) {
	t.Parallel()
	args := strings.Fields("-cost-per-month 2 -service-cost-per-month 0.50 -tokens-per-month 1000000")
	_, err := parseConfig(args, os.Getenv)
	require.ErrorContains(t, err, "requires -prices")
	c, err := parseConfig(append(args, "-prices", "prices.csv"), os.Getenv)
	require.NoError(t, err)
	locks := sitetest.OpenLocks(t, redistest.Start(t))
	h := newHandler(t, locks, demomodel.Model{}, c)
	ask := func(model string, maxTokens int) string {
		body := fmt.Sprintf(`{"model":%q,"max_tokens":%d,"messages":[{"role":"user","content":"hi"}]}`, model, maxTokens)
		return do(h, http.MethodPost, "/v1/chat/completions", body, chatapi.UserHeader, "ann").Body.String()
	}
	usage := func(user string) string {
		return do(h, http.MethodGet, "/v1/usage", "", chatapi.UserHeader, user).Body.String()
	}

	tokens := gjson.Get(ask(demomodel.Name, 100), "usage")
	assert.Contains(t, ask("other", 100), `"unknown_model"`)
	assert.Contains(t, ask(demomodel.Name, 100_000), "scope service")
	assert.Contains(t, ask(demomodel.Name, 200_000), "a cost of 2.00 per month")

	cost := 3*tokens.Get("prompt_tokens").Int() + 15*tokens.Get("completion_tokens").Int()
	assert.Equal(t, fmt.Sprintf("[%v,%d,%d]", tokens.Get("total_tokens"), cost, 2_000_000-cost),
		gjson.Get(usage("ann"), "[tokens.used,cost_micros.used,cost_micros.left]").Raw)
	assert.JSONEq(t, `{"used":0,"left":2000000,"reset_seconds":0}`, gjson.Get(usage("bob"), "cost_micros").Raw)
	require.NoError(t, locks.Close())
	assert.Contains(t, usage("ann"), `"unavailable"`)
}
