package quota_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/replay"
)

// chargeOf serves r under a token limit, and returns the charge without the 1,024 tokens of an
// unknown answer.
func chargeOf(t *testing.T, r *http.Request, next http.HandlerFunc, opts ...quota.Option) int64 {
	t.Helper()
	var seen guardtest.Events
	budget := quota.New(nil, keyfuncs.Path, always(quota.Tokens(1e9, time.Hour)), opts...)
	guard := httplock.New(lock.Open, keyfuncs.Path, middleware.WithQuota(budget), middleware.WithMaxBody(2<<20), middleware.WithObserver(seen.Observe))
	w := httptest.NewRecorder()
	guard(next).ServeHTTP(w, r)
	require.Equal(t, http.StatusOK, w.Code, w.Body)
	return guardtest.Await[lock.Settled](t, &seen).Tokens - 1024
}

func TestFilesDoNotCountAsText(t *testing.T) {
	const form, end = "multipart/form-data; boundary=B", "--B--\r\n"
	part := func(disposition string, size int) string {
		return "--B\r\nContent-Disposition: form-data; " + disposition + "\r\n\r\n" + strings.Repeat("x", size) + "\r\n"
	}
	file := func(size int) string { return part("name=f; filename=a.wav", size) }
	prompt := `{"messages":[{"content":"` + strings.Repeat("four", 5000) + `"}]}`

	for name, c := range map[string]struct {
		contentType, encoding, body string
		chunked                     bool
		tokens                      int64
	}{
		"small files":                 {form, "", file(9000) + part("name=p", 400) + file(9000) + end, false, 100 + 2*765},
		"large file":                  {form, "", part("name=p", 400) + file(3<<20) + end, false, 100 + 765},
		"large chunked file":          {form, "", file(3<<20) + end, true, 765},
		"large text field":            {form, "", part("name=p", 3<<20-len("\r\n"+end)) + end, false, 3 << 20 / 4},
		"audio":                       {"audio/wav", "", strings.Repeat("RIFF", 1<<20), false, 765},
		"JSON labelled as file":       {"image/png", "", prompt, false, 5000},
		"large JSON labelled as file": {"image/png", "", prompt + strings.Repeat(" ", 2<<20-len(prompt)), false, 2 << 20 / 4},
		"compressed JSON":             {"image/png", "gzip", gzipped(prompt), false, 5000},
	} {
		r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(c.body))
		r.Header = http.Header{"Content-Type": {c.contentType}, "Content-Encoding": {c.encoding}}
		if c.chunked {
			r.ContentLength = -1
		}

		assert.Equal(t, c.tokens, chargeOf(t, r, func(_ http.ResponseWriter, r *http.Request) {
			got, _ := io.ReadAll(r.Body)
			assert.True(t, string(got) == c.body, name)
		}), name)
	}
}

func TestTwoWayStreamIsNotReadToItsEnd(t *testing.T) {
	const message = "\x00\x00\x00\x00\x03abc"
	byLength := quota.WithEstimate(func(_ *http.Request, body []byte) quota.Estimate {
		return quota.Estimate{Prompt: int64(len(body)), Completion: quota.Unknown}
	})

	synctest.Test(t, func(t *testing.T) {
		charge := func(contentType string, opts ...quota.Option) int64 {
			open, _ := io.Pipe()
			r := httptest.NewRequest(http.MethodPost, "/", io.MultiReader(strings.NewReader(message+message), open))
			r.Header.Set("Content-Type", contentType)
			return chargeOf(t, r, func(_ http.ResponseWriter, r *http.Request) {
				_, err := io.CopyN(io.Discard, r.Body, int64(2*len(message)))
				assert.NoError(t, err)
			}, opts...)
		}

		for _, contentType := range []string{"application/grpc", "application/connect+json", "application/x-ndjson"} {
			assert.EqualValues(t, 2*len(message)/4, charge(contentType), contentType)
		}
		assert.EqualValues(t, len(message), charge("application/grpc+proto", byLength))
	})
}

func TestCustomAndDefaultEstimates(t *testing.T) {
	estimate := func(r *http.Request, body []byte) quota.Estimate {
		require.Equal(t, "text", string(body))
		return quota.Estimate{Prompt: 10, Completion: 15}
	}
	p := setup{limits: []quota.Limit{quota.Tokens(100, time.Hour)}, opts: []quota.Option{quota.WithEstimate(estimate)}}
	p.handler = guardtest.Nothing
	serve(t, p).get(body("text")).left(t, "75")

	p.opts, p.limits = nil, []quota.Limit{quota.Tokens(100_000, time.Hour)}
	for text, left := range map[string]string{`"n":3`: "96927", `"n":100`: "75000", `"n":1e30`: "75000"} {
		serve(t, p).get(body(`{"messages":[],`+text+`}`)).left(t, left)
	}

	p.limits = []quota.Limit{quota.Requests(100, time.Hour), quota.Concurrent(3)}
	p.opts = []quota.Option{quota.WithEstimate(func(*http.Request, []byte) quota.Estimate { panic("no tokens are limited") })}
	require.Equal(t, http.StatusOK, serve(t, p).get(body("text")).StatusCode)
}

func TestOversizedBodyIsEstimatedByItsLength(t *testing.T) {
	p := setup{limits: []quota.Limit{quota.Tokens(1<<40, time.Hour)}}
	p.guard = []middleware.Option{middleware.WithMaxBody(1 << 20)}
	const size = 2 << 20
	p.handler = func(_ http.ResponseWriter, r *http.Request) {
		n, err := io.Copy(io.Discard, r.Body)
		require.NoError(t, err)
		require.EqualValues(t, size, n)
	}
	s := serve(t, p)
	s.get(body(strings.Repeat("x", size)))
	require.EqualValues(t, size/4+1024, guardtest.Await[lock.Reserved](t, &s.seen).Tokens)
}

// A step is an event and the outcome if the stream ends after it.
type step struct {
	data     string
	charge   int64
	replayed bool
}

// A modelAPI is a sample exchange. The prompt and the answer are estimated at 2 tokens each.
// The response reports 60 input tokens, partly cached, and 40 output tokens, partly reasoning.
type modelAPI struct {
	name, path string
	request    string // PART is a part of the prompt
	text       string // a PART with text
	photo      string // a PART with the image BASE64
	stream     []step // the second event has the answer
	toolCall   string // replaces the second event
	media      string // replaces the second event
	failures   []string
	body       string // not streamed; contains BASE64
}

const (
	chatUsage      = `"usage":{"prompt_tokens":60,"prompt_tokens_details":{"cached_tokens":50},"completion_tokens":40,"completion_tokens_details":{"reasoning_tokens":30},"total_tokens":100}`
	responsesUsage = `"usage":{"input_tokens":60,"input_tokens_details":{"cached_tokens":50},"output_tokens":40,"output_tokens_details":{"reasoning_tokens":30},"total_tokens":100}`
	anthropicInput = `"input_tokens":10,"cache_read_input_tokens":30,"cache_creation_input_tokens":20,"cache_creation":{"ephemeral_5m_input_tokens":20}`
	stepsUsage     = `"usage":{"total_input_tokens":60,"total_cached_tokens":50,"total_output_tokens":10,"total_thought_tokens":30,"total_tokens":100}`
	geminiUsage    = `"usageMetadata":{"promptTokenCount":60,"cachedContentTokenCount":50,"candidatesTokenCount":10,"thoughtsTokenCount":30,"totalTokenCount":100}`
)

var modelAPIs = []modelAPI{{
	name: "chat", path: "/v1/chat/completions",
	request: `{"stream":true,"max_tokens":500,"messages":[{"role":"user","content":[PART]}]}`,
	text:    `{"type":"text","text":"12345678"}`,
	photo:   `{"type":"image_url","image_url":{"url":"data:image/jpeg;base64,BASE64"}}`,
	stream: []step{
		{`{"choices":[{"index":0,"delta":{"role":"assistant"},"finish_reason":null}]}`, 2, false},
		{`{"choices":[{"index":0,"delta":{"content":"12345678"},"finish_reason":null}]}`, 4, false},
		{`{"choices":[{"index":0,"delta":{},"finish_reason":"stop"}]}`, 4, true},
		{`{"choices":[],` + chatUsage + `}`, 100, true},
		{`[DONE]`, 100, true},
	},
	toolCall: `{"choices":[{"index":0,"delta":{"tool_calls":[{"index":0,"id":"call_1","function":{"name":"f","arguments":"{\"a\":1}"}}]}}]}`,
	media:    `{"choices":[{"index":0,"delta":{"audio":{"data":"BASE64"}}}]}`,
	failures: []string{`{"error":{"message":"overloaded"}}`, `{"choices":[{"index":0,"finish_reason":"error"}]}`},
	body:     `{"object":"chat.completion","choices":[{"message":{"audio":{"data":"BASE64"}},"finish_reason":"stop"}],` + chatUsage + `}`,
}, {
	name: "responses", path: "/v1/responses",
	request: `{"stream":true,"max_output_tokens":500,"input":[{"role":"user","content":[PART]}]}`,
	text:    `{"type":"input_text","text":"12345678"}`,
	photo:   `{"type":"input_image","image_url":"data:image/jpeg;base64,BASE64"}`,
	stream: []step{
		{`{"type":"response.created","response":{"status":"in_progress","error":null,"usage":null}}`, 2, false},
		{`{"type":"response.output_text.delta","delta":"12345678"}`, 4, false},
		{`{"type":"response.output_text.done","text":"12345678"}`, 4, false},
		{`{"type":"response.completed","response":{"output":[{"type":"image_generation_call","result":"BASE64"}],` + responsesUsage + `}}`, 100, true},
	},
	toolCall: `{"type":"response.function_call_arguments.delta","delta":"{\"a\":1}"}`,
	media:    `{"type":"response.audio.delta","delta":"BASE64"}`,
	failures: []string{`{"type":"error","code":"server_error","message":"overloaded"}`, `{"type":"response.failed","response":{"usage":null}}`},
	body:     `{"object":"response","status":"completed","output":[{"type":"image_generation_call","result":"BASE64"}],` + responsesUsage + `}`,
}, {
	name: "anthropic", path: "/v1/messages",
	request: `{"stream":true,"max_tokens":500,"messages":[{"role":"user","content":[PART]}]}`,
	text:    `{"type":"text","text":"12345678"}`,
	photo:   `{"type":"image","source":{"type":"base64","media_type":"image/jpeg","data":"BASE64"}}`,
	stream: []step{
		{`{"type":"message_start","message":{"type":"message","content":[],"usage":{` + anthropicInput + `,"output_tokens":1}}}`, 61, false},
		{`{"type":"content_block_delta","index":0,"delta":{"type":"text_delta","text":"12345678"}}`, 62, false},
		{`{"type":"ping"}`, 62, false},
		{`{"type":"content_block_stop","index":0}`, 62, false},
		{`{"type":"message_delta","delta":{"stop_reason":"end_turn"},"usage":{"output_tokens":40}}`, 100, false},
		{`{"type":"message_stop"}`, 100, true},
	},
	toolCall: `{"type":"content_block_delta","index":0,"delta":{"type":"input_json_delta","partial_json":"{\"a\":1}"}}`,
	media:    `{"type":"content_block_start","index":0,"content_block":{"type":"web_fetch_tool_result","content":{"content":{"source":{"type":"base64","data":"BASE64"}}}}}`,
	failures: []string{`{"type":"error","error":{"type":"overloaded_error","message":"Overloaded"}}`},
	body:     `{"type":"message","content":[{"type":"redacted_thinking","data":"BASE64"}],"stop_reason":"end_turn","usage":{` + anthropicInput + `,"output_tokens":40}}`,
}, {
	name: "gemini", path: "/v1beta/models/gemini:streamGenerateContent",
	request: `{"generationConfig":{"maxOutputTokens":500},"contents":[{"role":"user","parts":[PART]}]}`,
	text:    `{"text":"12345678"}`,
	photo:   `{"inlineData":{"mimeType":"image/jpeg","data":"BASE64"}}`,
	stream: []step{
		{`{"candidates":[{"content":{"role":"model"}}],"usageMetadata":{"promptTokenCount":60,"totalTokenCount":60}}`, 60, false},
		{`{"candidates":[{"content":{"parts":[{"text":"12345678"}]}}]}`, 62, false},
		{`{"candidates":[{"content":{"parts":[{"text":""}]},"finishReason":"STOP"}],` + geminiUsage + `}`, 100, true},
	},
	toolCall: `{"candidates":[{"content":{"parts":[{"functionCall":{"name":"f","args":{"a":1}},"thoughtSignature":"c2lnbmF0dXJl"}]}}]}`,
	media:    `{"candidates":[{"content":{"parts":[{"inlineData":{"mimeType":"image/png","data":"BASE64"}}]}}]}`,
	failures: []string{`{"error":{"code":503,"message":"overloaded","status":"UNAVAILABLE"}}`},
	body:     `{"candidates":[{"content":{"parts":[{"inlineData":{"data":"BASE64"}}]},"finishReason":"STOP"}],` + geminiUsage + `}`,
}, {
	name: "interactions", path: "/v1beta/interactions",
	request: `{"stream":true,"generation_config":{"max_output_tokens":500},"input":[{"type":"user_input","content":[PART]}]}`,
	text:    `{"type":"text","text":"12345678"}`,
	photo:   `{"type":"image","mime_type":"image/jpeg","data":"BASE64"}`,
	stream: []step{
		{`{"interaction":{"id":"i","status":"in_progress"},"event_type":"interaction.created"}`, 2, false},
		{`{"index":0,"delta":{"text":"12345678","type":"text"},"event_type":"step.delta"}`, 4, false},
		{`{"index":0,"event_type":"step.stop"}`, 4, false},
		{`{"interaction":{"id":"i","status":"completed",` + stepsUsage + `},"event_type":"interaction.completed"}`, 100, true},
		{`[DONE]`, 100, true},
	},
	toolCall: `{"index":0,"delta":{"arguments":"{\"a\":1}","type":"arguments_delta"},"event_type":"step.delta"}`,
	media:    `{"index":0,"delta":{"data":"BASE64","type":"image"},"event_type":"step.delta"}`,
	failures: []string{`{"error":{"message":"overloaded"},"event_type":"error"}`, `{"interaction":{"status":"failed"},"event_type":"interaction.completed"}`},
	body:     `{"object":"interaction","status":"completed","steps":[{"type":"model_output","content":[{"type":"image","data":"BASE64"}]}],` + stepsUsage + `}`,
}}

func withMedia(text string) string {
	return strings.ReplaceAll(text, "BASE64", strings.Repeat("A", 1500<<10))
}

// events returns the first n events, with second in the second position.
func (api modelAPI) events(n int, second string) string {
	var b strings.Builder
	for i, s := range api.stream[:n] {
		if i == 1 {
			s.data = second
		}
		b.WriteString("data: " + s.data + "\n\n")
	}
	return b.String()
}

// exchange sends a request and its retry to a handler that writes response.
func (api modelAPI) exchange(t *testing.T, response string) (charge int64, replayed bool) {
	s := serve(t, setup{
		limits: []quota.Limit{quota.Tokens(50_000, time.Minute)},
		guard:  []middleware.Option{middleware.WithReplay(replay.New(nil, time.Hour, replay.WithMaxResponse(4<<20)))},
		handler: func(w http.ResponseWriter, _ *http.Request) {
			if strings.HasPrefix(response, "data:") {
				w.Header().Set("Content-Type", "text/event-stream")
			}
			_, _ = io.WriteString(w, response)
		},
	})

	request := []change{path(api.path), body(strings.Replace(api.request, "PART", api.text, 1)), set("Idempotency-Key", "k")}
	first, retry := s.get(request...), s.get(request...)
	require.EqualValues(t, 1, s.runs.Load())
	if replayed = retry.StatusCode == http.StatusOK; replayed {
		assert.True(t, first.Text == retry.Text, "the replay differs")
	} else {
		assert.Contains(t, retry.Text, middleware.CutShort)
	}
	return guardtest.Await[lock.Settled](t, &s.seen).Tokens, replayed
}

func TestModelResponses(t *testing.T) {
	for _, api := range modelAPIs {
		check := func(name, response string, wantCharge int64, wantReplayed bool) {
			t.Run(api.name+"/"+name, func(t *testing.T) {
				charge, replayed := api.exchange(t, response)
				assert.Equal(t, wantCharge, charge)
				assert.Equal(t, wantReplayed, replayed)
			})
		}

		answer := api.stream[1]
		for i, s := range api.stream {
			check(fmt.Sprintf("text, %d events", i+1), api.events(i+1, answer.data), s.charge, s.replayed)
			check(fmt.Sprintf("tool call, %d events", i+1), api.events(i+1, api.toolCall), s.charge, s.replayed)
		}
		for _, failure := range api.failures {
			check("error", api.events(2, answer.data)+"data: "+failure+"\n\n", answer.charge, false)
		}

		check("only an error", "data: "+api.failures[0]+"\n\n", 2, false)
		check("large media", withMedia(api.events(len(api.stream), api.media)), 100, true)
		check("body", api.body, 100, true)
		check("body with large media", withMedia(api.body), 100, true)

		t.Run(api.name+"/large media without usage", func(t *testing.T) {
			for _, truncated := range []string{withMedia(api.events(2, api.media)), withMedia(api.body)[:1<<20]} {
				charge, replayed := api.exchange(t, truncated)
				assert.LessOrEqual(t, charge, int64(60+765))
				assert.False(t, replayed)
			}
		})
	}
}

func TestLargePhotoIsEstimatedAsMedia(t *testing.T) {
	for _, api := range modelAPIs {
		t.Run(api.name, func(t *testing.T) {
			sent := withMedia(strings.Replace(api.request, "PART", api.text+","+api.photo, 1))
			s := serve(t, setup{limits: []quota.Limit{quota.Tokens(50_000, time.Minute)}, handler: echoBody(t)})
			a := s.get(path(api.path), body(sent))
			require.Equal(t, http.StatusOK, a.StatusCode)
			assert.True(t, strings.HasSuffix(a.Text, sent[1:]), "the handler must receive the whole body")
			assert.Equal(t, api.name == "chat", a.Text != sent, "only Chat Completions takes stream_options")
			assert.EqualValues(t, 2+765+500, guardtest.Await[lock.Reserved](t, &s.seen).Tokens)
		})
	}
}

func TestImageRequestIsUnchanged(t *testing.T) {
	const sent = `{"model":"gpt-image-1","prompt":"a cat","stream":true}`
	s := serve(t, setup{limits: []quota.Limit{quota.Tokens(50_000, time.Minute)}, handler: echoBody(t)})
	require.Equal(t, sent, s.get(path("/v1/images/generations"), body(sent)).Text)
}

func echoBody(t *testing.T) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) { _, _ = w.Write(mustRead(t, r)) }
}

func TestLargeUploadIsNotBuffered(t *testing.T) {
	s := serve(t, setup{limits: []quota.Limit{quota.Tokens(1<<30, time.Minute)}, handler: guardtest.Nothing})
	r := httptest.NewRequest(http.MethodPost, "/", untouched{t})
	r.ContentLength = 20 << 20
	r.Header.Set("X-User", "u")
	r.Header.Set("Content-Type", "multipart/form-data; boundary=b")
	s.Config.Handler.ServeHTTP(httptest.NewRecorder(), r)
	require.EqualValues(t, 765+1024, guardtest.Await[lock.Reserved](t, &s.seen).Tokens)
}
