package modelapi_test

import (
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/modelapi"
)

const (
	first = `data: {"id":"c1","object":"chat.completion.chunk","choices":[{"index":0,"delta":{"role":"assistant","content":""},"finish_reason":null}],"usage":null}` + "\n\n"
	hi    = `data: {"id":"c1","object":"chat.completion.chunk","choices":[{"index":0,"delta":{"content":"Hi"},"finish_reason":null}],"usage":null}` + "\n\n"
	long  = `data: {"id":"c1","object":"chat.completion.chunk","choices":[{"index":0,"delta":{"content":"0123456789abcdef"},"finish_reason":null}],"usage":null}` + "\n\n"
	both  = `data: {"id":"c1","object":"chat.completion.chunk","choices":[{"index":0,"delta":{"content":"Hi"}},{"index":1,"delta":{"content":"Ho"}}]}` + "\n\n"
	think = `data: {"id":"c1","object":"chat.completion.chunk","choices":[{"index":0,"delta":{"reasoning_content":"Well."},"finish_reason":null}]}` + "\n\n"
	call  = `data: {"id":"c1","object":"chat.completion.chunk","choices":[{"index":0,"delta":{"tool_calls":[{"index":0,"id":"call_1","type":"function","function":{"name":"weather","arguments":""}}]}}]}` + "\n\n"
	args  = `data: {"id":"c1","object":"chat.completion.chunk","choices":[{"index":0,"delta":{"tool_calls":[{"index":0,"function":{"arguments":"{\"a\":1}"}}]}}]}` + "\n\n"
	stop  = `data: {"id":"c1","object":"chat.completion.chunk","choices":[{"index":0,"delta":{},"finish_reason":"stop","logprobs":{"content":[{"token":"Hi"}]}}],"usage":null}` + "\n\n"
	used  = `data: {"id":"c1","object":"chat.completion.chunk","choices":[],"usage":{"prompt_tokens":9,"completion_tokens":12,"total_tokens":21,"completion_tokens_details":{"reasoning_tokens":0}}}` + "\n\n"
	done  = "data: [DONE]\n\n"
)

const (
	created   = "event: response.created\n" + `data: {"type":"response.created","response":{"id":"r1","object":"response","status":"in_progress","output":[],"usage":null}}` + "\n\n"
	textDelta = "event: response.output_text.delta\n" + `data: {"type":"response.output_text.delta","item_id":"m1","delta":"0123456789","logprobs":[]}` + "\n\n"
	argsDelta = "event: response.function_call_arguments.delta\n" + `data: {"type":"response.function_call_arguments.delta","delta":"{}"}` + "\n\n"
	textDone  = "event: response.output_text.done\n" + `data: {"type":"response.output_text.done","item_id":"m1","text":"0123456789"}` + "\n\n"
	completed = "event: response.completed\n" + `data: {"type":"response.completed","response":{"id":"r1","object":"response","status":"completed","output":[{"type":"message","content":[{"type":"output_text","text":"0123456789"}]}],"usage":{"input_tokens":7,"output_tokens":5,"output_tokens_details":{"reasoning_tokens":0},"total_tokens":12}}}` + "\n\n"
)

const (
	eventStream = "text/event-stream; charset=utf-8"
	jsonType    = "application/json"

	prompt  = 1000 // the estimate for the input
	unknown = -1   // the tokens of a response that is not recognised
)

func events(data ...string) string { return "data: " + strings.Join(data, "\n\ndata: ") + "\n\n" }

func chatBody(usage string) string {
	return `{"choices":[{"message":{"content":"Hi"}}],"usage":` + usage + `}`
}

func anthropicStream(firstUsage, lastUsage string) string {
	return events(`{"message":{"usage":`+firstUsage+`},"type":"message_start"}`, `{"type":"message_delta","usage":`+lastUsage+`}`, `{"type":"message_stop"}`)
}

var responses = []struct {
	name, contentType, body string
	tokens                  int64
}{
	{"reported", eventStream, first + hi + long + stop + used + done, 21},
	{"estimated by bytes", eventStream, first + hi + long + stop + done, prompt + 5},
	{"estimated by pieces", eventStream, both + both + done, prompt + 4},
	{"reasoning", eventStream, think + think + think, prompt + 4},
	{"tool call", eventStream, call + args, prompt + 4},
	{"text completion", eventStream, events(`{"choices":[{"text":"12345678"}]}`), prompt + 2},
	{"cumulative usage", eventStream, events(chatBody(`{"prompt_tokens":5,"completion_tokens":1}`), chatBody(`{"prompt_tokens":5,"completion_tokens":2}`)) + done, 7},
	{"split usage", eventStream, events(chatBody(`{"prompt_tokens":5,"total_tokens":5}`), chatBody(`{"prompt_tokens":0,"completion_tokens":3,"total_tokens":3}`)) + done, 8},
	{"cut inside the usage", eventStream, hi + used[:len(used)-6], prompt + 1},
	{"no empty line after the usage", eventStream, hi + strings.TrimSpace(used), 21},
	{"usage inside text", eventStream, events(`{"choices":[{"delta":{"content":"\"usage\":{\"total_tokens\":5}"}}]}`), prompt + 7},
	{"long text", eventStream, events(`{"choices":[{"text":"` + strings.Repeat("x", 80_000) + `"}]}`), prompt + 20_000},
	{"responses, cut", eventStream, created + textDelta + textDone + argsDelta + argsDelta, prompt + 4},
	{"responses, failed", eventStream, created + strings.ReplaceAll(completed, "completed", "failed"), 12},
	{"two responses", eventStream, created + completed + created + completed, 24},
	{"anthropic repeats the input", eventStream, anthropicStream(`{"input_tokens":5,"cache_read_input_tokens":50}`, `{"input_tokens":7,"cache_read_input_tokens":50,"output_tokens":3}`), 60},
	{"anthropic compaction", eventStream, anthropicStream(`{"input_tokens":5}`, `{"output_tokens":3,"iterations":[{"input_tokens":90,"output_tokens":10,"type":"compaction"},{"type":"message","input_tokens":5,"output_tokens":3}]}`), 108},
	{"two anthropic messages", eventStream, strings.Repeat(anthropicStream(`{"input_tokens":5}`, `{"output_tokens":3}`), 2), 16},
	{"image stream", eventStream, events(`{"type":"image_generation.completed","b64_json":"AAAA","usage":{"input_tokens":5,"output_tokens":95,"total_tokens":100}}`), 100},
	{"other events", eventStream, events("1", `{"a":1}`, "[1]", "{usage}", `{"usage":{"total_tokens":5}`), unknown},

	{"no total", jsonType, chatBody(`{"prompt_tokens":3,"completion_tokens":4,"total_tokens":null}`), 7},
	{"only input", jsonType, chatBody(`{"prompt_tokens":3}`), 3 + 1},
	{"only output", jsonType, chatBody(`{"output_tokens":40}`), prompt + 40},
	{"total wins", jsonType, chatBody(`{"prompt_tokens":3,"completion_tokens":4,"total_tokens":9}`), 9},
	{"gateway repeats cached tokens", jsonType, chatBody(`{"prompt_tokens":30,"cache_read_input_tokens":20,"completion_tokens":4}`), 34},
	{"zero with output", jsonType, chatBody(`{"total_tokens":0}`), prompt + 1},
	{"zero without output", jsonType, `{"choices":[],"usage":{"total_tokens":0}}`, 0},
	{"only the total is zero", jsonType, chatBody(`{"prompt_tokens":3,"completion_tokens":4,"total_tokens":0}`), 7},
	{"exponent", jsonType, chatBody(`{"total_tokens":1.2e1}`), 12},
	{"too large", jsonType, chatBody(`{"total_tokens":1e999,"completion_tokens":9223372036854775807}`), prompt + 1},
	{"invalid counts", jsonType, chatBody(`{"total_tokens":-1,"prompt_tokens":1.5,"completion_tokens":"12"}`), prompt + 1},
	{"cut inside text", jsonType, `{"choices":[{"message":{"content":"12345678`, prompt + 2},
	{"embeddings", jsonType, `{"data":[{"object":"embedding","embedding":[0.1]}],"usage":{"prompt_tokens":8,"total_tokens":8}}`, 8},
	{"embeddings without usage", jsonType, `{"data":[{"object":"embedding","embedding":[0.1]}]}`, prompt},
	{"gemini without total", jsonType, `{"usageMetadata":{"promptTokenCount":1,"toolUsePromptTokenCount":2,"candidatesTokenCount":4,"thoughtsTokenCount":8}}`, 15},
	{"gemini array", jsonType, `[{"candidates":[{"content":{"parts":[]}}]},` + "\r\n" + `{"candidates":[{"finishReason":1}],"usageMetadata":{"totalTokenCount":9}}]`, 9},
	{"only usage", "text/plain", `{"usage":{"input_tokens":3,"output_tokens":4}}`, 7},
	{"JSON lines", "Application/X-NDJSON", "{}\n" + `{"usage":{"total_tokens":5}}` + "\n", 5},
	{"error", jsonType, `{"error":{"message":"m"}}`, unknown},
	{"nested usage", jsonType, `{"a":{"usage":{"total_tokens":5}},"usage.total_tokens":5}`, unknown},
	{"list of stored answers", jsonType, "[" + chatBody(`{"total_tokens":5}`) + "]", unknown},
	{"text", "", `5 {"usage":{"total_tokens":5}}`, unknown},
}

// relayed writes body through a Tap in random pieces, or at once if random is nil.
func relayed(t *testing.T, contentType, body string, hideUsage bool, random *rand.Rand) (modelapi.Result, string) {
	c := newClient()
	w, tap := wrap(c, hideUsage)
	w.Header().Set("Content-Type", contentType)

	for body != "" {
		n := len(body)
		if random != nil {
			n = min(n, 1+random.IntN(1<<random.IntN(9)))
		}
		write(t, w, body[:n])
		body = body[n:]
	}
	return tap.End(), c.body.String()
}

func TestTokens(t *testing.T) {
	for _, tt := range responses {
		t.Run(tt.name, func(t *testing.T) {
			result, _ := relayed(t, tt.contentType, tt.body, false, nil)
			require.Equal(t, tt.tokens != unknown, result.Known)
			if result.Known {
				require.Equal(t, tt.tokens, result.Usage(prompt).Total())
			}
		})
	}
}

func requireSplitsAgree(t *testing.T, contentType, body string, seed uint64) {
	random := rand.New(rand.NewPCG(seed, 0))
	want, withoutUsage := relayed(t, contentType, body, true, nil)
	require.GreaterOrEqual(t, want.Usage(prompt).Total(), int64(0))
	for i, wantSent := range []string{body, withoutUsage} {
		got, sent := relayed(t, contentType, body, i == 1, random)
		require.Equal(t, want, got, "seed %d", seed)
		require.Equal(t, wantSent, sent, "seed %d", seed)
	}
}

func TestSplitsDoNotMatter(t *testing.T) {
	for _, tt := range responses {
		t.Run(tt.name, func(t *testing.T) {
			for seed := range 30 {
				body := strings.ReplaceAll(tt.body, "\n", []string{"\n", "\r\n", "\r"}[seed%3])
				requireSplitsAgree(t, tt.contentType, body, uint64(seed))
				requireSplitsAgree(t, tt.contentType, body[:len(body)*seed/30], uint64(seed))
			}
		})
	}
}

func FuzzResponse(f *testing.F) {
	for _, tt := range responses {
		f.Add(tt.body[:min(len(tt.body), 2000)], uint64(0))
	}
	f.Fuzz(func(t *testing.T, body string, seed uint64) {
		requireSplitsAgree(t, eventStream, body, seed)
		requireSplitsAgree(t, jsonType, body, seed)
	})
}

func TestUsageByKind(t *testing.T) {
	const (
		cached     = `{"input_tokens":100,"cache_read_input_tokens":50000}`
		iterations = `{"input_tokens":200,"cache_read_input_tokens":0,"output_tokens":10,"iterations":[{"type":"message","input_tokens":200,"output_tokens":10},`
		toolInput  = `{"type":"tool-input-available","toolCallId":"t","input":{"a":12}}`
	)
	type kinds = [4]int64 // input, cache reads, cache writes, output

	for _, tt := range []struct {
		name, contentType, body string
		want                    kinds
	}{
		{"chat", jsonType, chatBody(`{"prompt_tokens":100,"prompt_tokens_details":{"cached_tokens":60,"cache_write_tokens":30},"completion_tokens":5}`), kinds{10, 60, 30, 5}},
		{"reasoning only in the total", jsonType, chatBody(`{"prompt_tokens":3,"completion_tokens":4,"total_tokens":9}`), kinds{3, 0, 0, 6}},
		{"cache exceeds the input", jsonType, chatBody(`{"prompt_tokens":3,"prompt_tokens_details":{"cached_tokens":60},"completion_tokens":4}`), kinds{0, 3, 0, 4}},
		{"estimate", eventStream, hi + hi, kinds{prompt, 0, 0, 2}},
		{"responses", jsonType, `{"object":"response","usage":{"input_tokens":100,"input_tokens_details":{"cached_tokens":60},"output_tokens":5}}`, kinds{40, 60, 0, 5}},
		{"gemini", jsonType, `{"usageMetadata":{"promptTokenCount":100,"cachedContentTokenCount":60,"candidatesTokenCount":4,"thoughtsTokenCount":8}}`, kinds{40, 60, 0, 12}},
		{"anthropic", eventStream, anthropicStream(cached, `{"cache_creation_input_tokens":7,"output_tokens":3}`), kinds{100, 50000, 7, 3}},
		{"anthropic compaction", eventStream, anthropicStream(cached, iterations+`{"type":"compaction","input_tokens":100,"cache_read_input_tokens":50000,"output_tokens":90}]}`), kinds{300, 50000, 0, 100}},
		{"anthropic advisor", eventStream, anthropicStream(`{"input_tokens":200}`, iterations+`{"type":"advisor_message","input_tokens":800,"output_tokens":40}]}`), kinds{1000, 0, 0, 50}},
		{"anthropic SDK struct", eventStream, events(`{"type":"message_start","message":{"usage":{"input_tokens":5}},"usage":{"input_tokens":0}}`), kinds{5, 0, 0, 0}},
		{"ollama generate", jsonType, `{"response":"Hi","done":true,"prompt_eval_count":12,"prompt_eval_cached_count":5,"eval_count":3}`, kinds{7, 5, 0, 3}},
		{"ollama embed", jsonType, `{"model":"m","embeddings":[[0.1]],"prompt_eval_count":8}`, kinds{8, 0, 0, 0}},
		{"vercel metadata", eventStream, events(toolInput, `{"type":"finish","messageMetadata":{"totalUsage":{"inputTokens":9,"cachedInputTokens":4,"outputTokens":7}}}`), kinds{5, 4, 0, 7}},
		{"vercel tool", eventStream, events(toolInput), kinds{prompt, 0, 0, 2}},
		{"vercel streamed tool", eventStream, events(`{"type":"start-step"}`, `{"type":"tool-input-delta","inputTextDelta":"{\"a\":12}"}`, toolInput), kinds{prompt, 0, 0, 2}},
	} {
		result, _ := relayed(t, tt.contentType, tt.body, false, nil)
		u := result.Usage(prompt)
		assert.Equal(t, tt.want, kinds{u.Input, u.CacheRead, u.CacheWrite, u.Output}, tt.name)
		requireSplitsAgree(t, tt.contentType, tt.body, 1)
	}
}
