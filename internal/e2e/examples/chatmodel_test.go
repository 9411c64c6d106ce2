package examples_test

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/tidwall/gjson"
)

// The model of the chat tests follows OpenAI's Chat Completions API, and has these triggers.
const (
	expensive    = "expensive" // word for which the model reports more tokens than the monthly budget allows
	flagged      = "flagged"   // word that makes a prompt invalid, in any of its messages
	firewalled   = "DROP"      // word for which a firewall in front of the provider blocks the request
	sensitive    = "sensitive" // word for which a gateway responds with 500
	glitch       = "glitch"    // word for which a call with max_tokens gets hiddenReason
	overflow     = "overflow"  // word in place of which the model sends fullContext as an event
	refusal      = "I refuse." // text that the model sends in the field for refusals
	thinking     = "thinking"  // word in place of which the model sends thoughtsAndText
	contextBytes = 400         // size of the longest prompt
)

// thoughtsAndText is the content of a chunk in which a reasoning model of Mistral begins its answer.
const thoughtsAndText = `[{"type":"thinking","thinking":[{"type":"text","text":"Hmm."}]},{"type":"text","text":"one "}]`

// A modelError is a provider's response to a call that it does not answer.
type modelError struct {
	status int
	body   string
}

var (
	wrongKey      = modelError{401, `{"error":{"message":"Incorrect API key provided","type":"invalid_request_error","param":null,"code":"invalid_api_key"}}`}
	invalidPrompt = modelError{400, `{"error":{"message":"Invalid prompt: your prompt was flagged","type":"invalid_request_error","param":null,"code":"invalid_prompt"}}`}
	serverError   = modelError{500, `{"error":{"message":"The server had an error","type":"server_error"}}`}
	rateLimit     = modelError{429, `{"error":{"message":"Rate limit reached for tokens per min. Shorten the prompt, or lower max_completion_tokens.","code":"rate_limit_exceeded"}}`}
	hiddenReason  = modelError{400, `{"error":{"message":"The provider returned an error"}}`}
	blocked       = modelError{403, "<h1>Forbidden</h1>"}
	oldLimit      = modelError{400, `{"error":{"message":"Unsupported parameter: 'max_tokens' is not supported with this model. Use 'max_completion_tokens' instead.","param":"max_tokens","code":"unsupported_parameter"}}`}

	// A proxy in front of the provider sends these while the model is still working.
	nginxTimeout      = modelError{504, "<h1>504 Gateway Time-out</h1>"}
	cloudflareTimeout = modelError{524, "error code: 524"}

	// These two are from llama-server, whose code is a number. Some chat templates require alternating roles.
	fullContext = modelError{400, `{"error":{"code":400,"message":"request (5052 tokens) exceeds the available context size (4096 tokens), try increasing it","type":"exceed_context_size_error"}}`}
	wrongRoles  = modelError{500, `{"error":{"code":500,"message":"Conversation roles must alternate","type":"server_error"}}`}
)

// A modelCall streams the words from its channel. By default, the model sends no header before the first word.
type modelCall struct {
	body   gjson.Result
	prompt string // texts of the messages, as a JSON array
	words  chan string
	reason *string // finish_reason, which the model reads after the last word
}

func (c modelCall) finish(word string) { c.finishWith(word, "stop") }

// finishWith ends the answer. If reason is empty, the stream ends without a finish_reason.
func (c modelCall) finishWith(word, reason string) {
	*c.reason = reason
	c.words <- word
	close(c.words)
}

// rejection returns the error for a prompt that the model does not accept, or nil.
func (c modelCall) rejection() *modelError {
	for i, role := range c.body.Get("messages.#.role").Array() {
		if role.Str != []string{"user", "assistant"}[i%2] {
			return &wrongRoles
		}
	}
	switch {
	case strings.Contains(c.prompt, flagged):
		return &invalidPrompt
	case strings.Contains(c.prompt, firewalled):
		return &blocked
	case c.body.Get("model").Str == "openai-alias" && c.body.Get("max_tokens").Exists():
		return &oldLimit
	case c.body.Get("model").Str == "via-gateway" && c.body.Get("max_tokens").Exists():
		return &hiddenReason
	case strings.Contains(c.prompt, glitch) && c.body.Get("max_tokens").Exists():
		return &hiddenReason
	case strings.Contains(c.prompt, sensitive):
		return &serverError
	case len(c.prompt) > contextBytes:
		return &fullContext
	}
	return nil
}

func (s *site) serveModel(w http.ResponseWriter, r *http.Request) {
	data, _ := io.ReadAll(r.Body)
	body := gjson.ParseBytes(data)
	call := modelCall{body, body.Get("messages.#.content").Raw, make(chan string, 8), new(string)}
	failure := cmp.Or(s.nextFailure.Swap(nil), s.modelFailure.Load(), call.rejection())
	if answer := s.fixedAnswer.Load(); answer != nil {
		call.finish(*answer)
	}
	earlyHeader := s.earlyHeader.Load()
	s.calls <- call

	w.Header().Set("Content-Type", "text/event-stream")
	if failure != nil {
		if failure.status != http.StatusOK {
			w.Header().Set("Content-Type", "application/json")
		}
		w.Header().Set("Retry-After-Ms", "1")
		if !s.allowsRetry.Load() {
			w.Header().Set("X-Should-Retry", "false") // Most tests expect one call for each error.
		}
		w.WriteHeader(failure.status)
		_, _ = io.WriteString(w, failure.body)
		return
	}

	if earlyHeader {
		_ = http.NewResponseController(w).Flush()
	}
	for tokens := 1; ; {
		select {
		case word, more := <-call.words:
			if !more {
				call.writeEnd(w, tokens)
				return
			}

			delta := fmt.Sprintf(`{"content":%q}`, word)
			switch word {
			case expensive:
				tokens = 12_000_000
			case overflow:
				fmt.Fprintf(w, "data: %s\n\n", fullContext.body)
				return
			case refusal:
				delta = fmt.Sprintf(`{"content":null,"refusal":%q}`, word)
			case thinking:
				delta = `{"content":` + thoughtsAndText + `}`
			}
			fmt.Fprintf(w, `data: {"choices":[{"delta":%s,"finish_reason":null}]}`+"\n\n", delta)
			_ = http.NewResponseController(w).Flush()
		case <-r.Context().Done():
			return
		}
	}
}

// writeEnd writes the finish_reason. The usage follows in its own chunk, and only if the request asks for it.
func (c modelCall) writeEnd(w io.Writer, tokens int) {
	if *c.reason == "" {
		return
	}
	fmt.Fprintf(w, `data: {"choices":[{"delta":{},"finish_reason":%q}]}`+"\n\n", *c.reason)
	if c.body.Get("stream_options.include_usage").Bool() {
		fmt.Fprintf(w, `data: {"choices":[],"usage":{"prompt_tokens":1,"completion_tokens":%d}}`+"\n\n", tokens)
	}
	fmt.Fprint(w, "data: [DONE]\n\n")
}

func (s *site) nextCall() (call modelCall) {
	s.t.Helper()
	select {
	case call = <-s.calls:
	case <-time.After(30 * time.Second):
		s.t.Fatal("the model was not called")
	}
	return call
}
