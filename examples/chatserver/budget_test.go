package main

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/examples/chatserver/demomodel"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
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

func quotaConfig(l limits) config {
	return config{policy: policyWait, wait: time.Minute, fallback: fallbackNone, replay: time.Minute, limits: l}
}

type remaining struct{ tokens, slots int64 }

var slotsLeft = regexp.MustCompile(`"concurrent-requests";r=(\d+)`)

// remainingQuota reads the quota headers of a request that is too large to be served.
func remainingQuota(t *testing.T, base, user string) (s remaining) {
	t.Helper()
	c := call{user: user, session: "remaining", prompt: "how much is left?", maxTokens: 1 << 49}
	a := c.send(t, base)
	requireOverQuota(t, a, middleware.InsufficientQuota)

	var err error
	s.tokens, err = strconv.ParseInt(a.header.Get("X-Ratelimit-Remaining-Tokens"), 10, 64)
	require.NoError(t, err)
	if m := slotsLeft.FindStringSubmatch(a.header.Get("Ratelimit")); m != nil {
		s.slots, err = strconv.ParseInt(m[1], 10, 64)
		require.NoError(t, err)
	}
	return s
}

func requireOverQuota(t *testing.T, a response, reason middleware.Reason) {
	t.Helper()
	require.NoError(t, a.err)
	require.Equal(t, http.StatusTooManyRequests, a.status, a.body)
	requireError(t, a.body, string(reason), string(reason))
	require.Regexp(t, `^[1-9]\d*$`, a.header.Get("Retry-After"))
	require.NotEmpty(t, a.header.Get("Ratelimit-Policy"))
	require.NotEmpty(t, a.header.Get("Ratelimit"))
	require.Empty(t, a.role)

	switch {
	case reason == middleware.InsufficientQuota:
		require.Equal(t, "false", a.header.Get("X-Should-Retry"))
	case a.header.Get("Retry-After") != "60": // 60 stands for any longer wait.
		require.Empty(t, a.header.Get("X-Should-Retry"))
	}
}

func estimateTokens(text string) int64 { return int64(len(text)+3) / 4 }

// The limits apply to all sessions of a user on all pods. This test uses the
// embedded Redis, and package quota tests the real one.
func TestLimitsArePerUser(t *testing.T) {
	t.Parallel()
	const n = 3 // messages that fit each limit
	for name, l := range map[string]limits{
		"requests":          {requestsPerMinute: n},
		"tokens per minute": {tokensPerMinute: n*100 + 50},
		"tokens per month":  {tokensPerMonth: n*100 + 50},
		"concurrent":        {concurrent: n},
	} {
		t.Run(name, func(t *testing.T) {
			embedded, err := startEmbedded()
			require.NoError(t, err)
			t.Cleanup(embedded.Close)
			bases := servePods(t, 2, embedded.Addr(), demomodel.Model{Delay: time.Hour}, quotaConfig(l))

			for _, user := range []string{"alice", "bob"} {
				for i := range n + 2 {
					c := call{user: user, session: fmt.Sprint(i), prompt: strings.Repeat("four", 100), maxTokens: 1}
					if i < n {
						c.open(t, bases[i%2])
					} else {
						requireOverQuota(t, c.send(t, bases[i%2]), middleware.RateLimited)
					}
				}
			}
		})
	}
}

func TestInvalidRequestsAreFree(t *testing.T) {
	t.Parallel()
	base := servePods(t, 1, redistest.Start(t).Addr(), demomodel.Model{}, quotaConfig(limits{requestsPerMinute: 1, concurrent: 1, tokensPerMonth: 10_000}))[0]
	send := func(body string) response {
		return roundTrip(t, newRequest(t, "POST", base+"/v1/chat/completions", body))
	}
	for range 5 {
		require.Equal(t, http.StatusBadRequest, send(`{"user":"alice","model":"m"}`).status)
	}
	valid := `{"user":"alice",` + hello[1:]
	requireOK(t, send(valid))
	requireOverQuota(t, send(valid), middleware.RateLimited)
}

func TestChargeWhenTheUpstreamFails(t *testing.T) {
	t.Parallel()
	const token = `data: {"choices":[{"index":0,"delta":{"content":"Well, "},"finish_reason":null}]}` + "\n\n"
	const prompt = "are you there"
	tests := []struct {
		name   string
		status int
		kind   string
		body   string
		aborts bool
		want   int64
	}{
		{"rejected", 400, "application/json", `{"error":{"message":"no","type":"invalid_request_error","param":null,"code":null}}`, false, 0},
		{"overloaded", 503, "text/html", "<h1>later</h1>", false, 0},
		{"aborted", 200, "text/event-stream", token + token, true, estimateTokens(prompt) + estimateTokens("Well, Well, ")},
		{"ends without [DONE]", 200, "text/event-stream", token, false, estimateTokens(prompt) + estimateTokens("Well, ")},
		{"aborted before the first token", 200, "text/event-stream", "", true, estimateTokens(prompt)},
		{"aborted after the usage", 200, "text/event-stream", token + `data: {"choices":[],"usage":{"total_tokens":42}}` + "\n\n", true, 42},
	}

	const tokens = 1_000_000
	addr := redistest.Start(t).Addr()

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			up := serveTest(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				w.Header().Set("Content-Type", tt.kind)
				w.WriteHeader(tt.status)
				_, _ = io.WriteString(w, tt.body)
				_ = http.NewResponseController(w).Flush()
				if tt.aborts {
					panic(http.ErrAbortHandler)
				}
			}))
			base := servePods(t, 1, addr, newRelay(t, up, ""), quotaConfig(limits{concurrent: 1, tokensPerMonth: tokens}))[0]

			for i := range 3 {
				c := call{user: tt.name, session: fmt.Sprint(i), prompt: prompt, stream: true}
				a := c.send(t, base)
				require.Equal(t, tt.status, a.status, a.body)
				require.Equal(t, remaining{tokens - int64(i+1)*tt.want, 1}, remainingQuota(t, base, tt.name))
			}
		})
	}
}

func TestQuotaRejectsQueuedLeaderAndFollower(t *testing.T) {
	t.Parallel()
	srv, model, pods := startService(t, 2, "-wait", "1m", "-requests-per-minute", "2")

	one := call{user: "alice", session: "s", prompt: "one"}
	first := one.start(t, pods[0].url)
	run := model.next(t)

	two := call{user: "alice", session: "s", prompt: "two"}
	queued := two.start(t, pods[0].url)
	awaitQueue(t, srv)
	joined := two.start(t, pods[1].url)
	awaitFollowers(t, srv, 1)

	elsewhere := call{user: "alice", session: "other", prompt: "three"}
	second := elsewhere.start(t, pods[1].url)
	model.next(t).finish(t)
	requireOK(t, receive(t, second))

	late := call{user: "alice", session: "s", prompt: "four"}
	requireOverQuota(t, receive(t, late.start(t, pods[0].url)), middleware.RateLimited)

	run.finish(t)
	requireOK(t, receive(t, first))
	requireOverQuota(t, receive(t, queued), middleware.RateLimited)
	a := receive(t, joined)
	requireOverQuota(t, a, middleware.RateLimited)
	require.Contains(t, a.body, "2 requests per minute")
	model.requireRuns(t, 2)
}

// The relay must forward the body that the quota has changed. The server's own rate-limit
// headers replace those of the upstream.
func TestTokenLimitUsesTheUsageOfTheUpstream(t *testing.T) {
	t.Parallel()
	const body = `{"model":"m","stream":true, "messages" : [{"role":"user","content":"good morning"}], "unknown":[1.0]}`
	const tokens = 1_000_000
	upstreamLimits := map[string]string{"X-Ratelimit-Limit-Tokens": "7", "X-Ratelimit-Remaining-Tokens": "7", "X-Ratelimit-Reset-Tokens": "7ms"}
	bodies := make(chan string, 1)

	relay := newRelay(t, serveTest(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		bodies <- string(body)
		for name, value := range upstreamLimits {
			w.Header().Set(name, value)
		}
		w.Header().Set("X-Ratelimit-Remaining-Requests", "7")

		events := ": ping\n" + tokenEvent + finishEvent
		if gjson.GetBytes(body, "stream_options.include_usage").Bool() {
			events = strings.ReplaceAll(events, "]}", `],"usage":null}`) + `data: {"choices":[],"usage":{"total_tokens":3}}` + "\n\n"
		}
		fixedStream(events+doneEvent, false)(w, r)
	})), "")

	addr := redistest.Start(t).Addr()
	send := func(l limits) (base string, a response) {
		base = servePods(t, 1, addr, relay, quotaConfig(l))[0]
		a = roundTrip(t, newRequest(t, "POST", base+"/v1/chat/completions", body, chatapi.UserHeader, "alice"))
		requireOK(t, a)
		return base, a
	}

	_, free := send(limits{})
	require.Equal(t, body, receive(t, bodies))
	base, limited := send(limits{tokensPerMonth: tokens})
	require.Equal(t, body, strings.Replace(receive(t, bodies), `"stream_options":{"include_usage":true},`, "", 1))
	require.Equal(t, free.body, strings.ReplaceAll(limited.body, `,"usage":null`, ""))
	require.EqualValues(t, tokens-3, remainingQuota(t, base, "alice").tokens)

	for name := range free.header {
		if name != "Date" && upstreamLimits[name] == "" {
			assert.Equal(t, free.header[name], limited.header[name], name)
		}
	}
	for name, value := range upstreamLimits {
		assert.Equal(t, []string{value}, free.header[name])
		require.Len(t, limited.header[name], 1)
		assert.NotEqual(t, value, limited.header[name][0])
	}
	assert.Equal(t, "1000000", limited.header.Get("X-Ratelimit-Limit-Tokens"))
	assert.Equal(t, "7", limited.header.Get("X-Ratelimit-Remaining-Requests"), "this server has no request limit")
	assert.Empty(t, free.header.Get("Ratelimit"))
}
