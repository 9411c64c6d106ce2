package modelapi_test

import (
	"testing"

	"github.com/stretchr/testify/assert"
)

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
