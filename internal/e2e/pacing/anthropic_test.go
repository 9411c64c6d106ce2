//go:build !premerge

package pacing

import (
	"fmt"
	"math"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

// The rules in this file come from https://platform.claude.com/docs/en/api/rate-limits:
//
//   - Requests, input and output each have a bucket that refills continuously.
//   - Input counts at the start of a call. A write to the cache counts, and a read from it does not.
//   - Output counts while the model produces it, and max_tokens does not count.
//   - A 429 has Retry-After. The headers give each limit, its remainder, and the time at which it is full again.
//     A remainder of tokens is rounded to the nearest thousand.
//   - A workspace can have a lower limit. The headers for "tokens" then describe that limit.
//
// That page leaves three things open. The mock assumes that a bucket holds one minute, that the headers
// describe the moment of the response, and that an empty bucket for output refuses new calls but ends no running one.
var (
	anthropicRequests = rule{header: "requests"}
	anthropicInput    = rule{header: "input-tokens", amount: uncachedPrompt}
	anthropicOutput   = rule{header: "output-tokens", amount: output, countLive: true}

	anthropicWorkspace = rule{header: "tokens", amount: uncachedPrompt}
)

// ample is the factor of a limit that no run reaches.
const ample = 10

func anthropicCalls() []rule {
	return []rule{anthropicRequests, anthropicInput.times(ample), anthropicOutput.times(ample)}
}

// anthropicTokens returns rules whose limit on output admits outputFactor times the calls of the limit on input.
func anthropicTokens(outputFactor float64) []rule {
	return []rule{anthropicInput, anthropicOutput.times(outputFactor), anthropicRequests.times(ample)}
}

func (r rule) times(factor float64) rule {
	r.factor = factor
	return r
}

func setAnthropicHeaders(h http.Header, c *counter) {
	remaining := math.Floor(max(c.perMinute-c.used, 0))
	if c.amount != nil {
		remaining = math.Round(remaining/1000) * 1000
	}
	full := time.Now().Add(time.Duration(c.used / c.perMinute * float64(time.Minute)))

	prefix := "anthropic-ratelimit-" + c.header
	h.Set(prefix+"-limit", fmt.Sprintf("%.0f", c.perMinute))
	h.Set(prefix+"-remaining", fmt.Sprintf("%.0f", remaining))
	h.Set(prefix+"-reset", full.UTC().Format(time.RFC3339))
}

// pace.Config has the organization's limit, and users take 30 % of the workspace's.
func TestJobKeepsToTheLimitOfAnAnthropicWorkspace(t *testing.T) {
	const share = 0.5
	rules := append(anthropicTokens(1), anthropicWorkspace.times(share))
	workspace := vendor{name: "Anthropic with a workspace", tokens: rules, retryAfter: true}

	r := measure(t, target{workspace, true}, trueLimit, load{users: 0.3 * share, workers: 50, queued: true})
	assert.GreaterOrEqual(t, r.answered, 99.0)
	assert.GreaterOrEqual(t, r.used, 80.0)
	assert.Empty(t, r.warnings)
}
