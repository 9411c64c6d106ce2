package llm_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/agent"
)

// callChunk is a chunk of Chat Completions with a part of a call.
func callChunk(index int, arguments, finishReason string) object {
	calls := []object{{"index": index, "function": object{"name": "weather", "arguments": arguments}}}
	return object{"choices": []object{{"delta": object{"tool_calls": calls}, "finish_reason": finishReason}}}
}

func TestAnswerAtTheLimitFromExtraIsCutOff(t *testing.T) {
	members := map[string]string{"chat": "max_completion_tokens", "responses": "max_output_tokens", "anthropic": "max_tokens"}
	forEachAPI(t, func(t *testing.T, api api) {
		c := replying(api.calls("weather", "")).config()
		c.Extra = object{members[api.name]: 10}

		answer, err := api.ask(t, c)
		require.NoError(t, err)
		assert.Equal(t, &agent.Answer{Text: "ok", Tokens: 30, Note: "The model's answer was cut off."}, answer)
	})
}

func TestCallThatCanLackItsArgumentsIsOmitted(t *testing.T) {
	argumentsDelta := events(object{"type": "response.function_call_arguments.delta", "delta": oslo})
	withUsage := callChunk(0, "", "tool_calls")
	withUsage["usage"] = object{"total_tokens": 9}
	messageStart := events(object{"type": "message_start", "message": object{"id": "another"}})
	for name, row := range map[string]struct {
		api    api
		stream string
	}{
		"break after an early finish reason": {chat, events(callChunk(0, "", "tool_calls"))},
		"break in the second call":           {chat, events(callChunk(0, oslo, "tool_calls"), callChunk(1, `{"ci`, ""))},
		"limit in the second call":           {chat, events(callChunk(0, oslo, "tool_calls"), callChunk(1, "{", "length"), callChunk(1, "", "stop"))},
		"[DONE] in the second call":          {chat, events(callChunk(0, oslo, "tool_calls"), callChunk(1, "", "")) + "data: [DONE]"},
		"error after a running usage":        {chat, events(withUsage, object{"error": "lost"})},
		"break after a running usage":        {chat, events(withUsage)},
		"item without its arguments":         {responses, argumentsDelta + responses.stream("weather", "")},
		"incomplete response":                {responses, strings.Replace(responses.stream("weather", ""), "response.completed", "response.incomplete", 1)},
		"block after the stop reason":        {anthropic, anthropic.stream("", "") + events(toolStart(2, "weather"))},
		"two spliced messages":               {anthropic, events(toolStart(5, "weather")) + messageStart + anthropic.stream("", "")},
	} {
		answer, err := row.api.ask(t, replying(ok(row.stream)).config())
		if err != nil {
			assert.False(t, failureOf(t, err).Temporary, name)
			continue
		}
		assert.Empty(t, answer.Calls, name)
		assert.Contains(t, answer.Note, "cut off", name)
	}
}

func TestWholeCallIsKept(t *testing.T) {
	usage := object{"usage": object{"total_tokens": 9}}
	inStart := strings.Replace(anthropic.stream("weather", ""), `"input":{}`, `"input":`+oslo, 1)
	for name, row := range map[string]struct {
		api               api
		stream, arguments string
	}{
		"no arguments, and [DONE]":      {chat, events(callChunk(0, "", "tool_calls")) + "data: [DONE]", ""},
		"no arguments, and the usage":   {chat, events(callChunk(0, "", "tool_calls"), usage), ""},
		"arguments after the reason":    {chat, events(callChunk(0, "", "tool_calls"), callChunk(0, oslo, "")) + "data: [DONE]", oslo},
		"empty part after the reason":   {chat, events(callChunk(0, oslo, "tool_calls"), callChunk(0, "", "")) + "data: [DONE]", oslo},
		"empty part of a bare call":     {chat, events(callChunk(0, "", "tool_calls"), callChunk(0, "", "")) + "data: [DONE]", ""},
		"late arguments, and the usage": {chat, events(callChunk(0, "", "tool_calls"), callChunk(0, oslo, ""), usage), oslo},
		"error after the end":           {responses, responses.stream("weather", oslo) + events(object{"type": "error"}), oslo},
		"arguments in the start":        {anthropic, inStart, oslo},
	} {
		answer, err := row.api.ask(t, replying(ok(row.stream)).config())
		require.NoError(t, err, name)
		assert.Equal(t, []agent.Call{{Name: "weather", Arguments: row.arguments}}, answer.Calls, name)
	}
}

func TestStreamCanBreakAtAnyByte(t *testing.T) {
	forEachAPI(t, func(t *testing.T, api api) {
		whole := api.stream("weather", oslo)
		for n := range len(whole) {
			p := replying(ok(whole[:n]))
			answer, err := api.ask(t, p.config())

			require.Len(t, p.requests, 1)
			if err != nil {
				require.False(t, failureOf(t, err).Temporary, whole[:n])
				continue
			}
			require.EqualValues(t, 30, answer.Tokens, whole[:n])
			require.Equal(t, oslo, answer.Calls[0].Arguments, whole[:n])
		}
	})
}

func TestEventCanHaveSeveralLines(t *testing.T) {
	forEachAPI(t, func(t *testing.T, api api) {
		stream := "\ufeff" + strings.NewReplacer("\n", "\r", `,"`, "\rdata: ,\"").Replace(api.stream("", ""))

		answer, err := api.ask(t, replying(ok(stream)).config())
		require.NoError(t, err)
		assert.Equal(t, "ok", answer.Text)
	})
}

func TestResponseWithoutEventsIsExplained(t *testing.T) {
	page := response{200, "<html>Log in</html>", http.Header{"Content-Type": {"text/html"}}}

	_, err := chat.ask(t, replying(page).config())
	assert.ErrorContains(t, err, `"text/html": check the URL`)
}

func TestAnswerOf40000EventsFits(t *testing.T) {
	const count = 40_000
	deltas := map[string]object{
		"chat":      {"choices": []object{{"delta": object{"content": "word "}}}},
		"responses": {"type": "response.output_text.delta", "delta": "word "},
		"anthropic": blockDelta(0, object{"text": "word "}),
	}
	forEachAPI(t, func(t *testing.T, api api) {
		// With IDs and padding, a real event has up to 500 bytes. A comment is quicker to read.
		event := events(deltas[api.name]) + ":" + strings.Repeat("x", 500) + "\n"
		stream := strings.Repeat(event, count) + api.stream("", "")
		if api.name == "anthropic" {
			stream = events(blockStart(0, object{"type": "text"})) + stream
		}
		m, err := api.new(replying(ok(stream)).config())
		require.NoError(t, err)

		parts := 0
		answer, err := m.Ask(t.Context(), &agent.Prompt{Stream: func(string) { parts++ }})
		require.NoError(t, err)
		assert.Empty(t, answer.Note)
		assert.Equal(t, count+1, parts)
	})
}

func TestTextThatTheItemsLackReturns(t *testing.T) {
	stream := strings.Replace(responses.stream("", ""), `"delta":"ok"`, `"delta":"STREAMED"`, 1)
	stream = strings.Replace(stream, `"text":"ok"`, `"text":""`, 1)

	answer, err := responses.ask(t, replying(ok(stream)).config())
	require.NoError(t, err)
	assert.Contains(t, responses.requestFor(t, answer), "STREAMED")
}

// FuzzStream checks that each accepted answer can be part of the next prompt.
func FuzzStream(f *testing.F) {
	for _, api := range apis {
		f.Add(api.stream("weather", oslo))
	}
	detail := object{"choices": []object{{"delta": object{"reasoning_details": []object{{"index": object{}, "text": "a"}}}}}}
	f.Add(events(detail, detail) + chat.stream("", ""))

	f.Fuzz(func(t *testing.T, stream string) {
		for _, api := range apis {
			answer, err := api.ask(t, replying(ok(stream)).config())
			if err != nil {
				failureOf(t, err)
				continue
			}
			api.requestFor(t, message("a"), answer)
		}
	})
}
