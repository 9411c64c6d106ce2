package quota_test

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
)

// counts are the numbers of one usage report. input includes cached, and output excludes thoughts.
type counts struct{ input, cached, output, thoughts, total int }

// A usageFormat has the templates of one API. USAGE stands for the result of usage.
type usageFormat struct {
	name, contentType string
	usage             func(counts) string
	start, token, end []string // events; token is repeated
	body              string   // response that is not streamed, or ""
}

func openAIUsage(input, output string) func(counts) string {
	return func(c counts) string {
		return fmt.Sprintf(`{"%s_tokens":%d,"%[1]s_tokens_details":{"cached_tokens":%[3]d},"%s_tokens":%d,"total_tokens":%d}`,
			input, c.input, c.cached, output, c.output+c.thoughts, c.total)
	}
}

var usageFormats = []usageFormat{{
	name: "Chat", usage: openAIUsage("prompt", "completion"),
	token: []string{`{"choices":[{"delta":{"content":"hi"}}],"usage":USAGE}`},
	end:   []string{`{"choices":[{"delta":{},"finish_reason":"stop"}]}`, `{"choices":[],"usage":USAGE}`, "[DONE]"},
	body:  `{"choices":[{"message":{"content":"hi"},"finish_reason":"stop"}],"usage":USAGE}`,
}, {
	name: "Responses", usage: openAIUsage("input", "output"),
	start: []string{`{"type":"response.created","response":{"usage":null}}`},
	token: []string{`{"type":"response.output_text.delta","delta":"hi"}`},
	end:   []string{`{"type":"response.output_text.done"}`, `{"type":"response.completed","response":{"usage":USAGE}}`},
	body:  `{"object":"response","status":"completed","output":[{"content":[{"text":"hi"}]}],"usage":USAGE}`,
}, {
	name: "Anthropic",
	usage: func(c counts) string {
		return fmt.Sprintf(`{"input_tokens":%d,"cache_read_input_tokens":%d,"output_tokens":%d}`, max(c.input-c.cached, 0), c.cached, c.output+c.thoughts)
	},
	start: []string{`{"type":"message_start","message":{"content":[],"usage":USAGE}}`},
	token: []string{`{"type":"content_block_delta","delta":{"text":"hi"}}`},
	end:   []string{`{"type":"content_block_stop"}`, `{"type":"message_delta","usage":USAGE}`, `{"type":"message_stop"}`},
	body:  `{"type":"message","content":[{"text":"hi"}],"usage":USAGE}`,
}, {
	name: "Gemini",
	usage: func(c counts) string {
		return fmt.Sprintf(`{"promptTokenCount":%d,"cachedContentTokenCount":%d,"candidatesTokenCount":%d,"thoughtsTokenCount":%d,"totalTokenCount":%d}`,
			c.input, c.cached, c.output, c.thoughts, c.total)
	},
	token: []string{`{"candidates":[{"content":{"parts":[{"text":"hi"}]}}],"usageMetadata":USAGE}`},
	end:   []string{`{"candidates":[{"finishReason":"STOP"}],"usageMetadata":USAGE}`},
	body:  `{"candidates":[{"content":{"parts":[{"text":"hi"}]},"finishReason":"STOP"}],"usageMetadata":USAGE}`,
}, {
	name: "Interactions",
	usage: func(c counts) string {
		return fmt.Sprintf(`{"total_input_tokens":%d,"total_cached_tokens":%d,"total_output_tokens":%d,"total_thought_tokens":%d,"total_tokens":%d}`,
			c.input, c.cached, c.output, c.thoughts, c.total)
	},
	start: []string{`{"event_type":"interaction.created","interaction":{"id":"i","status":"in_progress"}}`},
	token: []string{`{"event_type":"step.delta","index":0,"delta":{"type":"text","text":"hi"},"metadata":{"total_usage":USAGE}}`},
	end:   []string{`{"event_type":"step.stop","index":0}`, `{"event_type":"interaction.completed","interaction":{"status":"completed","usage":USAGE}}`, "[DONE]"},
	body:  `{"status":"completed","steps":[{"type":"model_output","content":[{"type":"text","text":"hi"}]}],"usage":USAGE}`,
}, {
	name: "Ollama", contentType: "application/x-ndjson",
	usage: func(c counts) string {
		return fmt.Sprintf(`0,"prompt_eval_count":%d,"prompt_eval_cached_count":%d,"eval_count":%d`, c.input, c.cached, c.output+c.thoughts)
	},
	token: []string{`{"model":"m","response":"hi","done":false}`},
	end:   []string{`{"model":"m","response":"","done":true,"total_duration":USAGE}`},
	body:  `{"model":"m","response":"hi","done":true,"total_duration":USAGE}`,
}, {
	name: "Vercel",
	usage: func(c counts) string {
		return fmt.Sprintf(`{"inputTokens":%d,"cachedInputTokens":%d,"outputTokens":%d,"totalTokens":%d}`, c.input, c.cached, c.output+c.thoughts, c.total)
	},
	start: []string{`{"type":"start"}`},
	token: []string{`{"type":"text-delta","id":"t","delta":"hi"}`},
	end:   []string{`{"type":"finish","messageMetadata":{"usage":USAGE}}`, "[DONE]"},
}, {
	name: "another API", usage: openAIUsage("input", "output"),
	token: []string{`{"token":"hi"}`},
	end:   []string{`{"usage":USAGE}`},
}}

// A usageFault changes a report. It returns false to remove the report.
type usageFault func(*counts) bool

func noFault(*counts) bool { return true }

// randomFault can leave the total correct, make it the sum of the wrong counts, or set it to zero.
func randomFault(random *rand.Rand) usageFault {
	kind, totalKind := random.IntN(5), random.IntN(3)
	return func(c *counts) bool {
		switch kind {
		case 0:
			return false
		case 1:
			c.input = 0
		case 2:
			c.input, c.cached = 0, 0
		case 3:
			c.output = 0
		case 4:
			c.output, c.thoughts = 0, 0
		}
		c.total = []int{c.total, c.input + c.output + c.thoughts, 0}[totalKind]
		return true
	}
}

func (f usageFormat) fill(template string, c counts, fault usageFault) string {
	c.total = c.input + c.output + c.thoughts
	if !fault(&c) {
		return strings.ReplaceAll(template, "USAGE", "null")
	}
	return strings.ReplaceAll(template, "USAGE", f.usage(c))
}

// events applies early to the running totals, and last to the final report.
func (f usageFormat) events(bill counts, early, last usageFault) (all []string) {
	add := func(templates []string, c counts, fault usageFault) {
		for _, template := range templates {
			if f.contentType == "" {
				template = stream(template)
			}
			all = append(all, f.fill(template, c, fault))
		}
	}

	add(f.start, counts{input: bill.input, cached: bill.cached, output: 1}, early)
	for n := range bill.output {
		add(f.token, counts{input: bill.input, cached: bill.cached, output: n + 1}, early)
	}
	add(f.end, bill, last)
	return all
}

func TestChargeEqualsTheBillOrIsAnEstimate(t *testing.T) {
	seeds := uint64(25)
	if testkit.Full {
		seeds = 100
	}

	for _, f := range usageFormats {
		t.Run(f.name, func(t *testing.T) {
			for seed := range seeds {
				random := rand.New(rand.NewPCG(seed, 0))
				bill := counts{cached: 10 * random.IntN(2) * random.IntN(500), output: 1 + random.IntN(4)}
				bill.input = bill.cached + 1 + random.IntN(5000)
				if f.name == "Gemini" || f.name == "Interactions" { // Other APIs have one count for both.
					bill.thoughts = random.IntN(2) * random.IntN(2000)
				}
				micros := 3*(bill.input-bill.cached) + 3*bill.cached/10 + 15*(bill.output+bill.thoughts)

				check := func(e exchange, intact bool) {
					for way, r := range e.bothWays(t) {
						if intact {
							require.False(t, r.estimated(), "seed %d, %s: %+v", seed, way, e)
							require.Empty(t, r.problems, "seed %d, %s: %+v", seed, way, e)
						}
						if !r.estimated() {
							require.Equal(t, micros, r.micros, "seed %d, %s: %+v", seed, way, e)
						}
					}
				}
				streamed := func(events []string) exchange {
					return exchange{contentType: f.contentType, response: strings.Join(events, "")}
				}

				fault, intact := randomFault(random), f.events(bill, noFault, noFault)
				check(streamed(intact), true)
				check(streamed(f.events(bill, fault, fault)), false)
				check(streamed(f.events(bill, noFault, fault)), false)

				cut := streamed(intact[:1+random.IntN(len(intact))])
				cut.stopped = random.IntN(2) == 0
				check(cut, false)

				if f.body != "" {
					check(exchange{contentType: "application/json", response: f.fill(f.body, bill, noFault)}, true)
					check(exchange{contentType: "application/json", response: f.fill(f.body, bill, fault)}, false)
				}
			}
		})
	}
}
