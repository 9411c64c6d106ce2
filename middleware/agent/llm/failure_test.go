package llm_test

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/agent"
)

// failedResponse is an error of the Responses API. Its instructions resemble an overflow.
func failedResponse(code string) response {
	return ok(events(object{"type": "response.failed", "response": object{"instructions": "Mind the token limit.", "error": object{"code": code}}}))
}

func overloadedAfter(event object) response {
	return ok(events(event, object{"type": "error", "error": object{"message": "Overloaded"}}))
}

func TestErrorsAreClassified(t *testing.T) {
	for _, row := range []struct {
		api       api
		response  response
		code      string
		temporary bool
	}{
		{api: chat, response: response{status: 403, body: "<html>Our content filter blocks this site.</html>"}},
		{api: chat, response: response{status: 413, body: "<html>nginx</html>"}, code: "overflow"},
		{api: chat, response: response{status: 200, body: `{"error":{"message":"Overloaded"}}`}, temporary: true},
		{api: chat, response: response{503, "", http.Header{"X-Should-Retry": {"false"}}}},
		{api: responses, response: failedResponse("server_error")},
		{api: responses, response: failedResponse("rate_limit_exceeded"), temporary: true},
		{api: responses, response: ok(events(object{"type": "error", "code": "context_length_exceeded"})), code: "overflow"},
		{api: responses, response: ok(events(object{"type": "error", "code": "rate_limit_exceeded", "message": "Request too large for m"})), code: "overflow"},
		{api: anthropic, response: response{status: 429, body: "enforced_spend_limit_reached"}},
		{api: anthropic, response: ok("event: error\ndata: {\"message\":\"Overloaded\"}\n\n"), temporary: true},

		// After output, the provider bills the call.
		{api: chat, response: overloadedAfter(object{"choices": []object{{"delta": object{"reasoning_content": "Hm"}}}})},
		{api: chat, response: overloadedAfter(object{"choices": []object{{"delta": object{"reasoning": "Hm"}}}})},
		{api: chat, response: overloadedAfter(object{"choices": []object{{"delta": object{"content": []object{{"type": "thinking"}}}}}})},
		{api: responses, response: overloadedAfter(object{"type": "response.output_item.added"})},
		{api: anthropic, response: overloadedAfter(object{"type": "content_block_start", "content_block": object{"type": "thinking"}})},
	} {
		_, err := row.api.ask(t, replying(row.response).config())

		failure := failureOf(t, err)
		assert.Equal(t, row.code, failure.Code, row.response)
		assert.Equal(t, row.temporary, failure.Temporary, row.response)
	}
}

func TestChatContinuesAfterAFilter(t *testing.T) {
	for _, row := range []struct {
		api       api
		rejection response
	}{
		{chat, response{status: 400, body: `{"error":{"code":"invalid_prompt"}}`}},
		{chat, ok(events(object{"choices": []object{{"finish_reason": "content_filter: PROHIBITED_CONTENT"}}}))},
		{responses, failedResponse("bio_policy")},
		{responses, ok(events(object{"type": "response.incomplete", "response": object{"incomplete_details": object{"reason": "content_filter"}}}))},
		{anthropic, ok(events(object{"type": "message_delta", "delta": object{"stop_reason": "refusal"}}))},
	} {
		synctest.Test(t, func(t *testing.T) {
			p := replying(row.api.says(), row.rejection, row.api.says())
			s := row.api.start(t, p.config())
			s.say("POLITE")
			s.say("RUDE")

			assert.Equal(t, "ok", last[*agent.Answer](t, s.say("again")).Text)
			assert.Contains(t, p.lastBody(), "POLITE", row.rejection)
			assert.NotContains(t, p.lastBody(), "RUDE", row.rejection)
		})
	}
}

func TestProviderChoosesThePause(t *testing.T) {
	for _, row := range []struct {
		status      int
		name, value string
		want        time.Duration
	}{
		{429, "Retry-After-Ms", "10000", 10 * time.Second},
		{429, "Retry-After", "9.5", 9500 * time.Millisecond},
		{503, "Retry-After", "Sat, 01 Jan 2000 00:00:20 GMT", 20 * time.Second}, // The fake clock starts at midnight.
		{502, "Retry-After", "10", 10 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			p := replying(response{row.status, "", http.Header{row.name: {row.value}}}, chat.says())

			assert.Equal(t, "ok", last[*agent.Answer](t, chat.start(t, p.config()).say("Hi")).Text)
			assert.Equal(t, row.want, p.times[1].Sub(p.times[0]), row)
		})
	}
}

func TestLongPauseEndsTheWork(t *testing.T) {
	for _, status := range []int{429, 502} {
		synctest.Test(t, func(t *testing.T) {
			p := replying(response{status, "", http.Header{"Retry-After": {"99999999999999"}}})

			last[*agent.Failure](t, chat.start(t, p.config()).say("Hi"))
			assert.Len(t, p.requests, 1)
		})
	}
}

func TestOnlyTheListedStatusesAreRepeated(t *testing.T) {
	repeated := []int{408, 409, 500, 502, 520, 521, 522, 523}
	temporary := []int{429, 503, 529}
	synctest.Test(t, func(t *testing.T) {
		for status := 200; status < 600; status++ {
			p := replying(response{status: status})
			_, err := responses.ask(t, p.config())

			want := 1
			if slices.Contains(repeated, status) {
				want = 3
			}
			assert.Len(t, p.requests, want, status)
			assert.Equal(t, slices.Contains(temporary, status), failureOf(t, err).Temporary, status)
		}
	})
}

func TestPauseEndsWithTheContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := replying(response{502, "", http.Header{"Retry-After": {"30"}}})
		m, err := chat.new(p.config())
		require.NoError(t, err)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		start := time.Now()

		_, err = m.Ask(ctx, &agent.Prompt{})
		assert.Error(t, err)
		assert.Equal(t, time.Second, time.Since(start))
		assert.Len(t, p.requests, 1)
	})
}

func TestChatContinuesAfterRefusedState(t *testing.T) {
	forEachAPI(t, func(t *testing.T, api api) {
		// The text is long, so the error is shortened.
		refusal := response{status: 400, body: "wrong signature " + strings.Repeat("x", 2000)}
		p := replying(refusal, api.says(), refusal, api.says(), refusal)
		s := api.start(t, p.config())

		last[*agent.Failure](t, s.say("a"))
		assert.Len(t, p.requests, 1, "The first prompt has no state that could be the cause.")

		last[*agent.Answer](t, s.say("b"))
		last[*agent.Answer](t, s.say("c"))
		assert.Len(t, p.requests, 4)
		assert.NotRegexp(t, "THOUGHT|rs_1|msg_1", p.lastBody())

		assert.Empty(t, last[*agent.Failure](t, s.say("d")).Code)
		assert.Len(t, p.requests, 6, "Only one attempt lacks the state.")
	})
}

func TestRefusedStateIsNoFilter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		refusal := ok(events(object{"type": "error", "code": "invalid_prompt", "message": "The encrypted content could not be verified."}))
		p := replying(responses.calls("weather", oslo), refusal, responses.says())

		assert.Equal(t, "ok", last[*agent.Answer](t, responses.start(t, p.config()).say("Hi")).Text)
		assert.Contains(t, p.lastBody(), "rain in Oslo")
		assert.NotRegexp(t, "THOUGHT|fc_1", p.lastBody())
	})
}
