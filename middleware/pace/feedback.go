package pace

import (
	"math"
	"net/http"
	"strconv"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/modelapi"
)

const (
	countOutputFor = 30 * time.Second // time after a 429 in which a call's output limit counts

	plenty      = 0.75 // share of one of Anthropic's token limits from which the queue has its full rate
	maxSlowdown = 100  // factor for a queued call if nothing is left

	maxRefill = time.Hour // longest time until a limit is full again, if the queue must follow that limit
)

// A feedback holds what the responses to this process show about the provider's way of counting.
type feedback struct {
	mu          sync.Mutex
	outputUntil time.Time // time until which a call's output limit counts

	isAnthropic bool
	shortage    float64   // from 0 if plenty is left of all token limits, to 1 if one is used up
	readAt      time.Time // time of the response that has set these fields
}

// record reads the response to call.
func (f *feedback) record(r *http.Response, call modelapi.Request, queued bool) {
	if !queued {
		call.Prompt = 0 // The prompt can be cached, and would then hide a shortage.
	}
	input, isAnthropic := shareLeft(r.Header, "Input-Tokens", call.Prompt) // One large prompt of a job is no shortage.
	output, _ := shareLeft(r.Header, "Output-Tokens", 0)
	left := min(input, output)
	if isAnthropic {
		left = min(left, workspaceShareLeft(r.Header, call.Prompt))
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	if r.StatusCode == http.StatusTooManyRequests && !isAnthropic {
		f.outputUntil = time.Now().Add(countOutputFor)
	}

	// An error without the headers can come from a proxy, so it shows nothing about the provider.
	if isAnthropic || r.StatusCode < http.StatusBadRequest {
		f.isAnthropic = isAnthropic
		f.shortage = max(1-left/plenty, 0)
		f.readAt = time.Now()
	}
}

// weigh returns the tokens that call counts, and the factor for its share of the limits.
func (f *feedback) weigh(call modelapi.Request, queued bool) (tokens, slowdown float64) {
	f.mu.Lock()
	defer f.mu.Unlock()

	// Anthropic does not count cached input, so chats about a long document would stop a job for nothing.
	// The slowdown leaves room for the part of their prompts that does count.
	if queued || !f.isAnthropic {
		tokens = float64(call.Prompt)
	}

	// OpenAI and Azure count the output limit, but Anthropic and Gemini do not. No fixed rule suits all:
	// one would waste most of Anthropic's limit, and the other would exceed OpenAI's.
	if time.Now().Before(f.outputUntil) {
		tokens += float64(call.Completion)
	}

	// No request shows how much of Anthropic's limit on output it will use. So the less is left, the more
	// the queue slows down, until its rate fits. After a minute, even an empty limit can be full again.
	if queued && time.Since(f.readAt) < time.Minute {
		return tokens, math.Pow(maxSlowdown, f.shortage)
	}
	return tokens, 1
}

// shareLeft returns the share that is left of one of Anthropic's token limits if the tokens in own are
// not counted. It returns 1 if that is unknown.
//
// These limits refill steadily, so they stay nearly full at a correct rate. The X-RateLimit headers of
// other servers can also be low then: they can describe a window, one key of a gateway, or a month's budget.
func shareLeft(h http.Header, kind string, own int64) (left float64, known bool) {
	prefix := "Anthropic-Ratelimit-" + kind + "-"
	remaining, remainingErr := strconv.ParseInt(h.Get(prefix+"Remaining"), 10, 64)
	limit, limitErr := strconv.ParseInt(h.Get(prefix+"Limit"), 10, 64)
	if remainingErr != nil || limitErr != nil || limit <= 0 {
		return 1, false
	}
	return (float64(max(remaining, 0)) + float64(own)) / float64(limit), true
}

// workspaceShareLeft is like shareLeft for Anthropic's limit on all tokens. Its headers describe a workspace's
// limit if that is the strictest, and otherwise the sum of the limits on input and output.
//
// It returns 1 for a limit such as a day's, which would slow a job for hours although no call is refused.
func workspaceShareLeft(h http.Header, own int64) float64 {
	fullAt, err := time.Parse(time.RFC3339, h.Get("Anthropic-Ratelimit-Tokens-Reset"))
	if err == nil && time.Until(fullAt) > maxRefill {
		return 1
	}

	left, _ := shareLeft(h, "Tokens", own)
	return left
}
