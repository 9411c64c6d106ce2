package quota_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/quota"
)

// A pacedBody delivers its first part immediately, and each further part 10 ms later. It then stalls.
type pacedBody struct {
	parts  []string
	next   int
	closed chan struct{}
}

func (b *pacedBody) Read(p []byte) (int, error) {
	var ready <-chan time.Time
	if b.next < len(b.parts) {
		ready = time.After(time.Duration(min(b.next, 1)) * 10 * time.Millisecond)
	}

	select {
	case <-b.closed:
		return 0, net.ErrClosed
	case <-ready:
	}

	b.next++
	if b.parts[b.next-1] == "" {
		return 0, io.EOF
	}
	return copy(p, b.parts[b.next-1]), nil
}

func (b *pacedBody) Close() error {
	close(b.closed)
	return nil
}

func TestCallerThatLeavesAfterTheLastTokenPaysTheUsage(t *testing.T) {
	const tick, end = 10 * time.Millisecond, ""
	var (
		delta     = stream(`{"type":"response.output_text.delta","delta":"hi"}`)
		textDone  = stream(`{"type":"response.output_text.done"}`)
		itemDone  = stream(`{"type":"response.output_item.done"}`)
		completed = stream(`{"type":"response.completed","response":{"usage":{"input_tokens":4,"output_tokens":5}}}`)
		message   = stream(`{"type":"message_delta","usage":{"output_tokens":5}}`, `{"type":"message_stop"}`)
		ended     = stream(`{"event_type":"interaction.completed","interaction":{"usage":{"total_input_tokens":4,"total_output_tokens":5}}}`)
	)

	block := func(kind string) string {
		return stream(`{"type":"message_start","message":{"usage":{"input_tokens":4}}}`,
			`{"type":"content_block_start","content_block":{"type":"`+kind+`"}}`, `{"type":"content_block_stop"}`)
	}
	step := func(kind string) string {
		return stream(`{"event_type":"interaction.created","interaction":{}}`,
			`{"event_type":"step.start","step":{"type":"`+kind+`"}}`, `{"event_type":"step.stop"}`)
	}
	item := func(kind string) string {
		return stream(`{"type":"response.output_item.added","item":{"type":"`+kind+`"}}`, `{"type":"response.output_item.done","item":{"type":"`+kind+`"}}`)
	}
	chatCall := func(arguments string) string {
		return stream(`{"choices":[{"delta":{"tool_calls":[{"function":{"arguments":"` + arguments + `"}}]}}]}`)
	}

	var (
		customCall  = stream(`{"type":"response.custom_tool_call_input.done","output_index":0}`)
		chatAborted = stream(`{"choices":[{"delta":{"content":"hi"},"finish_reason":"abort"}]}`)
		chatUsage   = stream(`{"choices":[],"usage":{"prompt_tokens":4,"completion_tokens":5}}`)
		geminiCall  = stream(`{"candidates":[{"content":{"parts":[{"functionCall":{"name":"f"}}]}}]}`)
		geminiUsage = stream(`{"candidates":[{"finishReason":"STOP"}],"usageMetadata":{"promptTokenCount":4,"candidatesTokenCount":5}}`)
		ollamaCall  = `{"model":"m","message":{"content":"","tool_calls":[{"function":{"name":"f"}}]},"done":false}` + "\n"
		ollamaUsage = `{"model":"m","message":{"content":""},"done":true,"prompt_eval_count":4,"eval_count":5}` + "\n"
		vercelCall  = stream(`{"type":"tool-input-available","toolCallId":"c","input":{}}`)
		vercelText  = stream(`{"type":"text-delta","id":"t","delta":"hi"}`, `{"type":"text-end","id":"t"}`)
		vercelUsage = stream(`{"type":"finish","messageMetadata":{"usage":{"inputTokens":4,"outputTokens":5}}}`)
	)

	for name, tt := range map[string]struct {
		parts    []string
		wait     time.Duration
		exact    bool
		problems string
	}{
		"Responses":              {[]string{delta + textDone, itemDone, completed, end}, 3 * tick, true, ""},
		"Anthropic":              {[]string{block("text"), message, end}, 2 * tick, true, ""},
		"Interactions":           {[]string{step("model_output"), ended, end}, 2 * tick, true, ""},
		"Vercel":                 {[]string{vercelText, vercelUsage, end}, 2 * tick, true, ""},
		"aborted chat":           {[]string{chatAborted, chatUsage, end}, 2 * tick, true, ""},
		"Responses tool call":    {[]string{item("function_call"), completed, end}, 2 * tick, true, ""},
		"Responses shell call":   {[]string{item("shell_call"), completed, end}, 2 * tick, true, ""},
		"Responses custom tool":  {[]string{customCall, completed, end}, 2 * tick, true, ""},
		"Anthropic tool call":    {[]string{block("tool_use"), message, end}, 2 * tick, true, ""},
		"Interactions tool call": {[]string{step("function_call"), ended, end}, 2 * tick, true, ""},
		"Chat tool call":         {[]string{chatCall("{}"), stop, used9, end}, 3 * tick, true, ""},
		"long Chat tool call":    {[]string{chatCall("{" + strings.Repeat("a", 200) + "}"), stop, used9, end}, 3 * tick, true, ""},
		"Gemini tool call":       {[]string{geminiCall, geminiUsage, end}, 2 * tick, true, ""},
		"Ollama tool call":       {[]string{ollamaCall, ollamaUsage, end}, 2 * tick, true, ""},
		"Vercel tool call":       {[]string{vercelCall, vercelUsage, end}, 2 * tick, true, ""},
		"inside a tool call":     {[]string{chatCall("{"), stop, used9}, 0, false, ""},
		"after a reasoning item": {[]string{item("reasoning"), completed}, 0, false, ""},
		"after a web search":     {[]string{item("web_search_call"), completed}, 0, false, ""},
		"inside the text":        {[]string{delta, textDone, completed}, 0, false, ""},
		"after a thinking block": {[]string{block("thinking"), message}, 0, false, ""},
		"after a thought step":   {[]string{step("thought"), ended}, 0, false, ""},
		"more text follows":      {[]string{delta + textDone, delta, completed}, tick, false, ""},
		"failed without usage":   {[]string{chatAborted}, 200 * time.Millisecond, false, ""},
		"failed and ended":       {[]string{chatAborted + done}, 0, false, ""},
		"no usage follows":       {[]string{delta + textDone}, 200 * time.Millisecond, false, "quota/call_without_usage"},
	} {
		for _, closes := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s/closes=%t", name, closes), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					transport := quota.Transport(roundTripper(func(*http.Request) (*http.Response, error) {
						header := http.Header{"Content-Type": {"text/event-stream"}}
						if tt.parts[0] == ollamaCall {
							header.Set("Content-Type", "application/x-ndjson")
						}
						return &http.Response{StatusCode: http.StatusOK, Header: header, Body: &pacedBody{parts: tt.parts, closed: make(chan struct{})}}, nil
					}))

					var response *http.Response
					start := time.Now()
					r := exchange{}.charge(t, func(_ http.ResponseWriter, r *http.Request) {
						var err error
						response, err = transport.RoundTrip(exchange{}.newRequest().WithContext(r.Context()))
						require.NoError(t, err)
						_, err = io.ReadFull(response.Body, make([]byte, len(tt.parts[0])))
						require.NoError(t, err)
						if closes {
							require.NoError(t, response.Body.Close())
						}
					}, quota.WithTransport())

					assert.Equal(t, tt.wait, time.Since(start))
					assert.Equal(t, tt.exact, r.micros == 87 && !r.estimated(), r)
					assert.Equal(t, tt.problems, r.problems)
					assert.NoError(t, response.Body.Close())
				})
			})
		}
	}
}

func TestJSONResponseThatIsClosedEarlyIsChargedItsUsage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		parts := []string{
			`{"object":"chat.completion","choices":[{"message":{"content":"h`,
			`i"},"finish_reason":"stop"}],`,
			`"usage":{"prompt_tokens":4,"completion_tokens":5}}`,
			"",
		}
		transport := quota.Transport(roundTripper(func(*http.Request) (*http.Response, error) {
			header := http.Header{"Content-Type": {"application/json"}}
			return &http.Response{StatusCode: http.StatusOK, Header: header, Body: &pacedBody{parts: parts, closed: make(chan struct{})}}, nil
		}))
		e := exchange{request: modelRequest("std", "")}

		r := e.charge(t, func(_ http.ResponseWriter, r *http.Request) {
			response, err := transport.RoundTrip(e.newRequest().WithContext(r.Context()))
			require.NoError(t, err)
			_, err = io.ReadFull(response.Body, make([]byte, len(parts[0])))
			require.NoError(t, err)
			require.NoError(t, response.Body.Close())
		}, quota.WithTransport())
		assert.Equal(t, 87, r.micros)
		assert.False(t, r.estimated())
		assert.Empty(t, r.problems)
	})
}
