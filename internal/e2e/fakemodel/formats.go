// Package fakemodel contains one short streamed answer in each format that reqlock reads.
package fakemodel

import (
	"strings"

	"github.com/tidwall/gjson"
)

// Every answer consists of these two texts. Each has 40 bytes, which is an estimate of 10 tokens.
const (
	FirstText = "The first half of this answer is here.. "
	LastText  = "The second half comes after a long wait."
)

// A Format is a request and its streamed answer.
type Format struct {
	Name        string
	Request     string // body whose prompt is estimated at 2 tokens
	ContentType string
	Head        string // events up to FirstText
	Tokens      int64  // charge for the whole answer
	HeadTokens  int64  // charge if the answer ends after Head

	tail, tailWithUsage string
}

// Tail returns the events after Head, for the request body that has reached the model.
func (f *Format) Tail(request string) string {
	if f.tailWithUsage != "" && gjson.Get(request, "stream_options.include_usage").Bool() {
		return f.tailWithUsage
	}
	return f.tail
}

const (
	eventStream = "text/event-stream"
	messages    = `"messages":[{"role":"user","content":"Tell me."}]`
	chatChunk   = `{"id":"c","object":"chat.completion.chunk","created":1,"model":"gpt","choices":`
	lastChunk   = chatChunk + `[{"index":0,"delta":{"content":"` + LastText + `"},"finish_reason":"stop"}]}`
)

// Formats lists all formats.
var Formats = []*Format{Chat, Responses, Anthropic, Gemini, Interactions, Vercel, Ollama, Custom}

// Chat is OpenAI's Chat Completions API.
var Chat = &Format{
	Name: "chat", ContentType: eventStream, Tokens: 5000, HeadTokens: 12,
	Request:       `{"model":"gpt","stream":true,` + messages + `}`,
	Head:          events(chatChunk+`[{"index":0,"delta":{"role":"assistant"}}]}`, chatChunk+`[{"index":0,"delta":{"content":"`+FirstText+`"}}]}`),
	tail:          events(lastChunk, "[DONE]"),
	tailWithUsage: events(lastChunk, chatChunk+`[],"usage":{"prompt_tokens":4000,"completion_tokens":1000,"total_tokens":5000}}`, "[DONE]"),
}

// Responses is OpenAI's Responses API.
var Responses = &Format{
	Name: "responses", ContentType: eventStream, Tokens: 5000, HeadTokens: 12,
	Request: `{"model":"gpt","stream":true,"input":"Tell me."}`,
	Head: namedEvents(
		`{"type":"response.created","response":{"id":"r","object":"response","status":"in_progress","output":[]}}`,
		`{"type":"response.output_text.delta","delta":"`+FirstText+`"}`),
	tail: namedEvents(
		`{"type":"response.output_text.delta","delta":"`+LastText+`"}`,
		`{"type":"response.completed","response":{"id":"r","object":"response","status":"completed","usage":{"input_tokens":4000,"output_tokens":1000,"total_tokens":5000}}}`),
}

// Anthropic is the Messages API. Its first event reports the input tokens.
var Anthropic = &Format{
	Name: "anthropic", ContentType: eventStream, Tokens: 5000, HeadTokens: 4010,
	Request: `{"model":"claude","stream":true,"max_tokens":2000,` + messages + `}`,
	Head: namedEvents(
		`{"type":"message_start","message":{"id":"m","type":"message","role":"assistant","content":[],"usage":{"input_tokens":4000,"output_tokens":0}}}`,
		`{"type":"content_block_start","index":0,"content_block":{"type":"text","text":""}}`,
		`{"type":"content_block_delta","index":0,"delta":{"type":"text_delta","text":"`+FirstText+`"}}`),
	tail: namedEvents(
		`{"type":"content_block_delta","index":0,"delta":{"type":"text_delta","text":"`+LastText+`"}}`,
		`{"type":"content_block_stop","index":0}`,
		`{"type":"message_delta","delta":{"stop_reason":"end_turn"},"usage":{"output_tokens":1000}}`,
		`{"type":"message_stop"}`),
}

// Gemini is Google's streamGenerateContent with alt=sse.
var Gemini = &Format{
	Name: "gemini", ContentType: eventStream, Tokens: 5000, HeadTokens: 12,
	Request: `{"contents":[{"role":"user","parts":[{"text":"Tell me."}]}]}`,
	Head:    events(`{"candidates":[{"content":{"role":"model","parts":[{"text":"` + FirstText + `"}]}}]}`),
	tail: events(`{"candidates":[{"content":{"role":"model","parts":[{"text":"` + LastText + `"}]},"finishReason":"STOP"}],` +
		`"usageMetadata":{"promptTokenCount":4000,"candidatesTokenCount":1000,"totalTokenCount":5000}}`),
}

// Interactions is Google's Interactions API.
var Interactions = &Format{
	Name: "interactions", ContentType: eventStream, Tokens: 5000, HeadTokens: 12,
	Request: `{"model":"gemini","stream":true,"input":"Tell me."}`,
	Head: events(
		`{"event_type":"interaction.created","interaction":{"id":"i","status":"in_progress"}}`,
		`{"event_type":"step.delta","index":0,"delta":{"type":"text","text":"`+FirstText+`"}}`),
	tail: events(
		`{"event_type":"step.delta","index":0,"delta":{"type":"text","text":"`+LastText+`"}}`,
		`{"event_type":"interaction.completed","interaction":{"id":"i","status":"completed","usage":{"total_input_tokens":4000,"total_output_tokens":1000,"total_tokens":5000}}}`,
		"[DONE]"),
}

// Vercel is the UI message stream of the npm package ai. It reports no usage.
var Vercel = &Format{
	Name: "vercel", ContentType: eventStream, Tokens: 22, HeadTokens: 12,
	Request: `{"id":"c","messages":[{"id":"u","role":"user","parts":[{"type":"text","text":"Tell me."}]}]}`,
	Head:    events(`{"type":"start","messageId":"m"}`, `{"type":"text-start","id":"t"}`, `{"type":"text-delta","id":"t","delta":"`+FirstText+`"}`),
	tail:    events(`{"type":"text-delta","id":"t","delta":"`+LastText+`"}`, `{"type":"text-end","id":"t"}`, `{"type":"finish"}`, "[DONE]"),
}

// Ollama is the native /api/chat.
var Ollama = &Format{
	Name: "ollama", ContentType: "application/x-ndjson", Tokens: 5000, HeadTokens: 12,
	Request: `{"model":"llama",` + messages + `}`,
	Head:    `{"model":"llama","message":{"role":"assistant","content":"` + FirstText + `"},"done":false}` + "\n",
	tail:    `{"model":"llama","message":{"role":"assistant","content":"` + LastText + `"},"done":true,"prompt_eval_count":4000,"eval_count":1000}` + "\n",
}

// Custom is an application's own events, which have neither a usage nor an end marker.
var Custom = &Format{
	Name: "custom", ContentType: eventStream, Tokens: 22, HeadTokens: 12,
	Request: `{"prompt":"Tell me."}`,
	Head:    "event:token\ndata:" + FirstText + "\n\n",
	tail:    "event:token\ndata:" + LastText + "\n\n",
}

func events(data ...string) string { return "data: " + strings.Join(data, "\n\ndata: ") + "\n\n" }

func namedEvents(data ...string) string {
	var stream strings.Builder
	for _, d := range data {
		stream.WriteString("event: " + gjson.Get(d, "type").Str + "\n" + events(d))
	}
	return stream.String()
}
