//go:build !premerge

package pacing

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/base"
)

// A usage describes one call. The mocks count four characters as a token.
type usage struct {
	prompt, maxTokens, output float64
	cached                    float64 // the part of prompt that is read from the cache
}

// A rule is one of a provider's limits.
type rule struct {
	amount       func(usage) float64 // what a call counts; nil means one for each call
	window       time.Duration       // a fixed window; 0 means a bucket that holds one minute and refills steadily
	factor       float64             // the limit as a multiple of callsPerMinute average calls; 0 means 1
	header       string              // the limit's name in Anthropic's headers, or ""
	countRefused bool
	countLive    bool // whether the amount is counted while the model writes, instead of at the start
}

// A vendor has the rules that a provider documents. They must not come from the code of package pace.
// The first rule of each list is the limit that pace.Config gets.
type vendor struct {
	name          string
	calls, tokens []rule
	retryAfter    bool // whether a 429 has Retry-After
}

func prompt(u usage) float64             { return u.prompt }
func uncachedPrompt(u usage) float64     { return u.prompt - u.cached }
func output(u usage) float64             { return u.output }
func promptAndOutput(u usage) float64    { return u.prompt + u.output }
func promptAndMaxTokens(u usage) float64 { return u.prompt + u.maxTokens }
func promptOrMaxTokens(u usage) float64  { return max(u.prompt, u.maxTokens) }

var (
	// The bucket is inferred from the waits in OpenAI's errors.
	openAI    = vendor{name: "OpenAI", calls: []rule{{countRefused: true}}, tokens: []rule{{amount: promptOrMaxTokens}}, retryAfter: true}
	anthropic = vendor{name: "Anthropic", calls: anthropicCalls(), tokens: anthropicTokens(1), retryAfter: true}
	azure     = vendor{name: "Azure", calls: []rule{{window: 10 * time.Second}}, tokens: []rule{{amount: promptAndMaxTokens, window: time.Minute}}, retryAfter: true}

	// Google does not state the kind of its window.
	gemini = vendor{name: "Gemini", calls: []rule{{window: time.Minute}}, tokens: []rule{{amount: prompt, window: time.Minute}}}

	// Alibaba says that it can also enforce a sixtieth of each limit in each second.
	qwen = vendor{
		name:   "Qwen",
		calls:  []rule{{window: time.Minute}, {window: time.Second}},
		tokens: []rule{{amount: promptAndOutput, window: time.Minute}, {amount: promptAndOutput, window: time.Second}},
	}

	vendors = []vendor{openAI, anthropic, azure, gemini, qwen}

	// A gateway such as LiteLLM counts input and output in one limit.
	gateway = vendor{name: "Gateway", tokens: []rule{{amount: promptAndOutput, window: time.Minute}}, retryAfter: true}
)

func (r rule) count(u usage) float64 {
	if r.amount == nil {
		return 1
	}
	return r.amount(u)
}

// A counter enforces a rule.
type counter struct {
	rule
	perMinute float64
	used      float64
	updated   time.Time
}

// refill removes what the counter no longer counts.
func (c *counter) refill() {
	now, previous := time.Now(), c.updated
	c.updated = now

	if c.window == 0 {
		c.used = max(0, c.used-c.perMinute*now.Sub(previous).Minutes())
	} else if previous.Before(now.Truncate(c.window)) {
		c.used = 0
	}
}

// countAtStart returns what u counts when it arrives.
func (c *counter) countAtStart(u usage) float64 {
	if c.countLive {
		return 0
	}
	return c.count(u)
}

// delay returns the time until the counter has room for u.
func (c *counter) delay(u usage) time.Duration {
	c.refill()

	if c.window == 0 {
		excess := max(0, c.used+c.countAtStart(u)-c.perMinute)
		return time.Duration(excess / c.perMinute * float64(time.Minute))
	}
	if c.used < c.perMinute*c.window.Minutes() {
		return 0
	}
	return time.Until(time.Now().Truncate(c.window).Add(c.window))
}

// A provider serves Chat Completions within its limits. If a call has two messages, the provider caches the first.
type provider struct {
	retryAfter bool

	mu        sync.Mutex
	counters  []*counter
	strictest *counter // the first counter that admits the fewest average calls
	cache     map[string]bool
	random    *rand.Rand
	totals    totals
}

// totals describe all calls of a provider.
type totals struct {
	refused     int
	users, jobs float64 // the served calls, in minutes of the strictest limit
}

func newProvider(v vendor, rules []rule, average usage) *provider {
	p := &provider{retryAfter: v.retryAfter, cache: make(map[string]bool), random: rand.New(rand.NewPCG(1, 1))}
	for _, r := range rules {
		r.factor = cmp.Or(r.factor, 1)
		p.counters = append(p.counters, &counter{rule: r, perMinute: r.factor * callsPerMinute * r.count(average), updated: time.Now()})
	}
	p.strictest = slices.MinFunc(p.counters, func(a, b *counter) int { return cmp.Compare(a.factor, b.factor) })
	return p
}

// A call is the body of a request.
type call struct {
	User      string
	MaxTokens float64 `json:"max_completion_tokens"`
	Messages  []struct{ Content string }
}

func (p *provider) RoundTrip(r *http.Request) (*http.Response, error) {
	defer r.Body.Close()
	var c call
	if err := json.NewDecoder(r.Body).Decode(&c); err != nil {
		return nil, err
	}

	w := httptest.NewRecorder()
	w.Header().Set("Content-Type", "application/json")
	status, body := http.StatusOK, `{"choices":[{"message":{"content":"Hello"}}]}`

	u, delay := p.admit(c)
	if delay == 0 {
		p.generate(r.Context(), u)
	} else {
		status, body = http.StatusTooManyRequests, `{"error":{"code":"rate_limit_exceeded"}}`
		if p.retryAfter {
			w.Header().Set("Retry-After", fmt.Sprint(math.Ceil(delay.Seconds())))
		}
		base.Sleep(r.Context(), 100*time.Millisecond)
	}
	if err := r.Context().Err(); err != nil {
		return nil, err
	}

	p.describeLimits(w.Header())
	w.WriteHeader(status)
	_, _ = io.WriteString(w, body)
	return w.Result(), nil
}

// admit chooses the output of a call, and counts the call. If it refuses the call, it returns the time until there is room.
func (p *provider) admit(call call) (u usage, delay time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()

	u = usage{maxTokens: call.MaxTokens, output: around(p.random, meanOutput)}
	for _, m := range call.Messages {
		u.prompt += float64(len(m.Content)) / 4
	}
	var document string
	if len(call.Messages) > 1 {
		document = call.Messages[0].Content
	}
	if p.cache[document] {
		u.cached = float64(len(document)) / 4
	}

	for _, c := range p.counters {
		delay = max(delay, c.delay(u))
	}
	for _, c := range p.counters {
		if delay == 0 {
			c.used += c.countAtStart(u)
		} else if c.countRefused {
			c.used = min(c.used+c.count(u), c.perMinute)
		}
	}
	if delay > 0 {
		p.totals.refused++
		return u, delay
	}

	p.cache[document] = true
	served := p.strictest.count(u) / p.strictest.perMinute
	if call.User == jobUser {
		p.totals.jobs += served
	} else {
		p.totals.users += served
	}
	return u, 0
}

// generate waits while the model writes 80 tokens a second, or until ctx ends.
func (p *provider) generate(ctx context.Context, u usage) {
	const steps = 5
	duration := 500*time.Millisecond + time.Duration(u.output)*time.Second/80
	for range steps {
		if !base.Sleep(ctx, duration/steps) {
			return
		}

		p.mu.Lock()
		for _, c := range p.counters {
			if c.countLive {
				c.refill()
				c.used += c.count(u) / steps
			}
		}
		p.mu.Unlock()
	}
}

// describeLimits adds the headers of the limits that have some.
func (p *provider) describeLimits(h http.Header) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, c := range p.counters {
		if c.header != "" {
			c.refill()
			setAnthropicHeaders(h, c)
		}
	}
}

func (p *provider) readTotals() totals {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.totals
}

// around returns a number from half of mean to one and a half times mean.
func around(random *rand.Rand, mean float64) float64 { return mean * (0.5 + random.Float64()) }
