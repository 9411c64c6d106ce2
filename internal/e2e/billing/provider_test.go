package billing

import (
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"sync/atomic"

	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/middleware/quota"
)

// prices makes most costs fractional, so that the tests also check the rounding.
var prices = map[string]quota.Price{
	"large": {Input: 3_000_000, CacheRead: 300_000, Output: 15_000_000},
	"small": {Input: 150_000, CacheRead: 75_000, Output: 600_000},
}

const english = "When two requests for the same chat arrive together, the second one waits until the first has finished. " +
	"That keeps the history in order, and nobody pays twice for an answer. If the connection breaks, the browser " +
	"asks again and continues from the last event that it received. "

// token approximates a real tokenizer, and is independent of the estimate in package quota.
var token = regexp.MustCompile(` ?[A-Za-z]{1,9}|[^ ]`)

// A provider serves five model APIs and keeps its own bill. Each answer reaches its output limit.
// A third of a short prompt is cached, and all but 2,000 tokens of a long one.
type provider struct {
	bill      atomic.Int64 // micros, rounded up for each call
	discount  atomic.Int64 // micros that the cache has saved
	calls     atomic.Int64
	failures  atomic.Int64 // number of calls to reject with 503
	stopAfter atomic.Int64 // if not 0, a stream waits for its cancellation after this many tokens
	hold      atomic.Pointer[chan struct{}]
}

// storedTokens is the size of the history that a call can name instead of sending it.
const storedTokens = 60_000

// measure returns the tokens of a request's prompt and its output limit.
func measure(body []byte) (prompt, limit int64) {
	first := func(paths string) gjson.Result { return gjson.GetBytes(body, "["+paths+"]").Array()[0] }
	text := first("messages.0.content.0.text,messages.0.content,contents.0.parts.0.text,input").String()
	prompt = int64(len(token.FindAllString(text, -1)))
	if strings.Contains(string(body), `"previous_`) {
		prompt += storedTokens
	}
	return prompt, first("max_tokens,max_completion_tokens,max_output_tokens,generationConfig.maxOutputTokens,generation_config.max_output_tokens").Int()
}

func (p *provider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	p.calls.Add(1)
	if p.failures.Load() > 0 {
		p.failures.Add(-1)
		w.Header().Set("Retry-After-Ms", "1")
		http.Error(w, `{"error":{"message":"overloaded"}}`, http.StatusServiceUnavailable)
		return
	}
	if hold := p.hold.Load(); hold != nil {
		<-*hold
	}

	a := answer{model: gjson.GetBytes(body, "model").String(), withUsage: gjson.GetBytes(body, "stream_options.include_usage").Bool()}
	a.prompt, a.output = measure(body)
	format, streamed := a.openAI, gjson.GetBytes(body, "stream").Bool()
	if _, call, ok := strings.Cut(r.URL.Path, "/models/"); ok {
		a.model, call, _ = strings.Cut(call, ":")
		format, streamed = a.gemini, call == "streamGenerateContent"
	}
	switch r.URL.Path {
	case "/v1/messages":
		format = a.anthropic
	case "/v1/responses":
		format = a.responses
	case "/v1/interactions":
		format = a.interactions
	}

	stop := p.stopAfter.Load()
	if stop > 0 {
		a.output = stop
	}
	a.cached = max(a.prompt/3, a.prompt-2000)
	price := prices[a.model]
	p.discount.Add(a.cached * int64(price.Input-price.CacheRead) / 1_000_000)
	p.bill.Add(((a.prompt-a.cached)*int64(price.Input) + a.cached*int64(price.CacheRead) + a.output*int64(price.Output) + 999_999) / 1_000_000)

	tokens := token.FindAllString(strings.Repeat(english, int(a.output)), int(a.output))
	whole, start, delta, end := format(strings.Join(tokens, ""))
	if !streamed {
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprint(w, whole)
		return
	}

	w.Header().Set("Content-Type", "text/event-stream")
	fmt.Fprint(w, start)
	for _, text := range tokens {
		fmt.Fprintf(w, delta, text)
		w.(http.Flusher).Flush()
	}
	if stop > 0 {
		<-r.Context().Done()
		return
	}

	for event := range strings.SplitAfterSeq(end, "\n\n") { // An SDK can close the stream before the usage.
		fmt.Fprint(w, event)
		w.(http.Flusher).Flush()
	}
}

// An answer has a method for each API. Each method returns the plain response and three parts of
// the stream: its start, the format of one token, and its end.
type answer struct {
	model                  string
	prompt, cached, output int64
	withUsage              bool
}

func data(text string) string { return "data: " + text + "\n\n" }

func (a *answer) openAI(text string) (whole, start, delta, end string) {
	usage := fmt.Sprintf(`"usage":{"prompt_tokens":%d,"completion_tokens":%d,"total_tokens":%d,"prompt_tokens_details":{"cached_tokens":%d}}`,
		a.prompt, a.output, a.prompt+a.output, a.cached)
	chunk := `{"id":"c","object":"chat.completion.chunk","model":"` + a.model + `","choices":`
	end = data(chunk + `[{"index":0,"delta":{},"finish_reason":"stop"}]}`)
	if a.withUsage {
		end += data(chunk + `[],` + usage + `}`)
	}
	return fmt.Sprintf(`{"object":"chat.completion","choices":[{"message":{"content":%q},"finish_reason":"stop"}],%s}`, text, usage),
		"", data(chunk + `[{"index":0,"delta":{"content":%q},"finish_reason":null}]}`), end + data("[DONE]")
}

func event(name, members string) string {
	return "event: " + name + "\n" + data(`{"type":"`+name+`"`+members+`}`)
}

func (a *answer) responses(text string) (whole, start, delta, end string) {
	whole = fmt.Sprintf(`{"id":"resp_1","object":"response","status":"completed","output":[{"type":"message","content":[{"type":"output_text","text":%q}]}],`+
		`"usage":{"input_tokens":%d,"input_tokens_details":{"cached_tokens":%d},"output_tokens":%d}}`, text, a.prompt, a.cached, a.output)
	return whole, event("response.created", `,"response":{"id":"resp_1","status":"in_progress"}`),
		event("response.output_text.delta", `,"delta":%q`),
		event("response.output_text.done", fmt.Sprintf(`,"text":%q`, text)) + event("response.completed", `,"response":`+whole)
}

func (a *answer) interactions(text string) (whole, start, delta, end string) {
	event := func(name, members string) string {
		return "event: " + name + "\n" + data(`{`+members+`,"event_type":"`+name+`"}`)
	}
	thoughts := a.output / 4
	completed := fmt.Sprintf(`"id":"i","status":"completed","usage":{"total_input_tokens":%d,"total_cached_tokens":%d,`+
		`"total_output_tokens":%d,"total_thought_tokens":%d,"total_tokens":%d}`, a.prompt, a.cached, a.output-thoughts, thoughts, a.prompt+a.output)
	return fmt.Sprintf(`{%s,"steps":[{"type":"model_output","content":[{"type":"text","text":%q}]}]}`, completed, text),
		event("interaction.created", `"interaction":{"id":"i","status":"in_progress"}`) + event("step.start", `"index":0,"step":{"type":"model_output"}`),
		event("step.delta", `"index":0,"delta":{"type":"text","text":%q}`),
		event("step.stop", `"index":0`) + event("interaction.completed", `"interaction":{`+completed+`}`) + "event: done\n" + data("[DONE]")
}

func (a *answer) anthropic(text string) (whole, start, delta, end string) {
	message := func(content string, output int64) string {
		return fmt.Sprintf(`{"type":"message","role":"assistant","model":%q,"content":[%s],"usage":{"input_tokens":%d,"cache_read_input_tokens":%d,"output_tokens":%d}}`,
			a.model, content, a.prompt-a.cached, a.cached, output)
	}
	return message(fmt.Sprintf(`{"type":"text","text":%q}`, text), a.output),
		event("message_start", `,"message":`+message("", 1)) + event("content_block_start", `,"index":0,"content_block":{"type":"text","text":""}`),
		event("content_block_delta", `,"index":0,"delta":{"type":"text_delta","text":%q}`),
		event("content_block_stop", `,"index":0`) +
			event("message_delta", fmt.Sprintf(`,"delta":{"stop_reason":"end_turn"},"usage":{"output_tokens":%d}`, a.output)) + event("message_stop", "")
}

func (a *answer) gemini(text string) (whole, start, delta, end string) {
	const candidate = `{"candidates":[{"content":{"role":"model","parts":[{"text":%q}]}`
	last := func(text string) string {
		return fmt.Sprintf(candidate+`,"finishReason":"STOP"}],"usageMetadata":{"promptTokenCount":%d,"cachedContentTokenCount":%d,"candidatesTokenCount":%d,"totalTokenCount":%d}}`,
			text, a.prompt, a.cached, a.output, a.prompt+a.output)
	}
	return last(text), "", data(candidate + `}]}`), data(last(""))
}
