package pace_test

import (
	"net/http"
	"net/http/httptest"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// workspace returns the headers of a response that leaves such a percentage of a workspace's limit.
func workspace(left int, fullAt string) http.Header {
	h := anthropic(100, 100)
	h.Set("Anthropic-Ratelimit-Tokens-Limit", "40000")
	h.Set("Anthropic-Ratelimit-Tokens-Remaining", strconv.Itoa(left*400))
	h.Set("Anthropic-Ratelimit-Tokens-Reset", fullAt)
	return h
}

// anthropic returns the headers of a response that leaves such percentages of the token limits.
func anthropic(input, output int) http.Header {
	return http.Header{
		"Anthropic-Ratelimit-Input-Tokens-Limit":      {"100000"},
		"Anthropic-Ratelimit-Input-Tokens-Remaining":  {strconv.Itoa(input * 1000)},
		"Anthropic-Ratelimit-Output-Tokens-Limit":     {"20000"},
		"Anthropic-Ratelimit-Output-Tokens-Remaining": {strconv.Itoa(output * 200)},
	}
}

// prefixed renames the headers, as a gateway does with those of its provider.
func prefixed(prefix string, h http.Header) http.Header {
	renamed := make(http.Header)
	for name, values := range h {
		renamed.Set(prefix+name, values[0])
	}
	return renamed
}

// usedUpBudget returns the headers of a guard that serves the last request of a monthly budget.
func usedUpBudget(t *testing.T) http.Header {
	limits := []quota.Limit{quota.Requests(1, quota.PerMonth(nil)), quota.Tokens(1, quota.PerMonth(nil))}
	budget := quota.New(nil, keyfuncs.Const("user"), func(*http.Request) []quota.Limit { return limits })
	guard := httplock.New(memlock.New(), keyfuncs.Const("key"), middleware.WithQuota(budget))

	w := httptest.NewRecorder()
	guard(http.NotFoundHandler()).ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/", nil))
	require.Equal(t, "0", w.Header().Get("X-Ratelimit-Remaining-Requests"))
	require.Equal(t, "1", w.Header().Get("X-Ratelimit-Limit-Tokens"))
	return w.Header()
}

func TestAnthropicsHeadersCorrectTheEstimate(t *testing.T) {
	for name, tt := range map[string]struct {
		header           http.Header
		unmarked, queued float64 // seconds for which a call of 1,000 tokens counts
	}{
		"plenty":          {anthropic(75, 75), 0, 1},
		"less input":      {anthropic(50, 100), 0, 4.6},
		"less output":     {anthropic(100, 25), 0, 21.5},
		"nothing left":    {anthropic(0, -5), 0, 63},
		"a workspace":     {workspace(50, "2000-01-01T00:00:30Z"), 0, 4.6},
		"a day's limit":   {workspace(50, "2000-01-01T12:00:00Z"), 0, 1},
		"no limit":        {http.Header{"Anthropic-Ratelimit-Input-Tokens-Remaining": {"0"}}, 1, 1},
		"no number":       {http.Header{"Anthropic-Ratelimit-Input-Tokens-Limit": {"9"}, "Anthropic-Ratelimit-Input-Tokens-Remaining": {"NaN"}}, 1, 1},
		"OpenAI":          {http.Header{"X-Ratelimit-Limit-Tokens": {"5000000"}, "X-Ratelimit-Remaining-Tokens": {"1"}}, 1, 1},
		"a gateway":       {prefixed("Llm_provider-", anthropic(0, 0)), 1, 1},
		"a used-up month": {usedUpBudget(t), 1, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := newPod(t, memlock.New(), tokensEachSecond)
				p.header = tt.header
				p.nextWait()
				time.Sleep(time.Second)

				p.ask(t.Context(), 1000)
				assert.InDelta(t, tt.unmarked, p.nextWait(), 0.2)

				time.Sleep(time.Second)
				p.ask(queued(t), 1000)
				assert.InEpsilon(t, tt.queued, p.nextWait(), 0.06)
			})
		})
	}
}

func TestOneLargePromptIsNoShortage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPod(t, memlock.New(), tokensEachSecond)
		p.header = anthropic(50, 100)

		p.ask(queued(t), 32_000)
		require.InDelta(t, 32, p.ask(queued(t), 32_000), 0.1)
		assert.InDelta(t, 32, p.ask(queued(t), 32_000), 0.1)
	})
}

func TestCachedPromptHidesNoShortage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPod(t, memlock.New(), tokensEachSecond)
		p.header = anthropic(100, 100)
		p.nextWait()

		p.header = anthropic(50, 100)
		p.ask(t.Context(), 50_000)
		p.ask(queued(t), 1000)
		assert.InEpsilon(t, 4.6, p.nextWait(), 0.06)
	})
}

func TestShortageLastsUntilASuccessOrForAMinute(t *testing.T) {
	for name, tt := range map[string]struct {
		next    func(p *pod)
		seconds float64 // for which a queued call of 1,000 tokens then counts
	}{
		"error of a proxy":        {func(p *pod) { p.fail(p.t.Context(), http.StatusBadGateway) }, 21.5},
		"success without headers": {func(p *pod) { p.ask(p.t.Context(), 1) }, 1},
		"a minute":                {func(*pod) { time.Sleep(time.Minute) }, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := newPod(t, memlock.New(), tokensEachSecond)
				p.header = anthropic(100, 25)
				p.nextWait()

				p.header = nil
				tt.next(p)
				p.ask(queued(t), 1000)
				assert.InEpsilon(t, tt.seconds, p.nextWait(), 0.06)
			})
		})
	}
}

func TestAnthropics429DoesNotCountTheOutputLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPod(t, memlock.New(), tokensEachSecond)
		p.header = anthropic(100, 100)
		p.fail(queued(t), http.StatusTooManyRequests)

		p.ask(queued(t), 1000)
		assert.InDelta(t, 1, p.nextWait(), 0.1)
	})
}
