package examples_test

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"
)

const (
	cutByLength      = "Cut off: the answer reached the length limit."
	chatTooLong      = "This chat is too long for the model. Start a new chat, or send a shorter message."
	questionRejected = "The model rejected this message. Change it, or start a new chat."
	unavailable      = "The model is unavailable. If this continues, start a new chat."
)

// ask sends a question to one of Ann's chats. Equal questions have the same ID and Idempotency-Key.
func (p pod) ask(t *testing.T, chat, text string) *http.Response {
	t.Helper()
	id := fmt.Sprintf("%.20x", text)
	return p.send(t, "ann", "POST /chats/"+chat+"/messages", fmt.Sprintf(`{"id":%q,"text":%q}`, id, text), "Idempotency-Key", id)
}

// exchange sends a question, and lets answer control the model. It returns the call, and the events up to their end or an abort.
func (s *site) exchange(p pod, chat, text string, answer func(modelCall)) (modelCall, string) {
	s.t.Helper()
	calls := make(chan modelCall, 1)
	go func() {
		select {
		case call := <-s.calls:
			answer(call)
			calls <- call
		case <-s.t.Context().Done():
		}
	}()

	resp := p.ask(s.t, chat, text)
	events, _ := io.ReadAll(resp.Body)
	require.Equal(s.t, http.StatusOK, resp.StatusCode, "%s", events)
	s.until(func() bool { return len(calls) == 1 })
	return <-calls, string(events)
}

// startChatPod starts one pod with an embedded Redis, and a model that needs no key.
func startChatPod(t *testing.T, env ...string) (*site, pod) {
	s := &site{t: t, calls: make(chan modelCall, 8)}
	model := serve(t, http.HandlerFunc(s.serveModel))
	t.Cleanup(func() { assert.Empty(t, s.calls, "the model was called too often") })
	return s, startPod(t, buildExample(t, "chat"), append(env, "OPENAI_BASE_URL="+model.URL)...)
}

func TestChatExplainsHowAnAnswerEnded(t *testing.T) {
	s, p := startChatPod(t, "OPENAI_API_KEY=test")
	for i, end := range []struct{ text, reason, note string }{
		{"whole", "stop", ""},
		{"whole", "eos", ""},
		{refusal, "stop", ""},
		{"half", "length", cutByLength},
		{"", "length", cutByLength}, // A model can spend all tokens on reasoning.
		{"half", "content_filter", "Cut off by the provider's content filter."},
		{"half", "insufficient_system_resource", "Cut off: the model ended its answer early."},
		{"", "tool_calls", "Cut off: the model ended its answer early."},
		{"", "stop", "The model sent no text."},
	} {
		chat := fmt.Sprint(i)
		_, events := s.exchange(p, chat, "hi", func(c modelCall) { c.finishWith(end.text, end.reason) })
		assert.Contains(t, events, fmt.Sprintf(`"delta":%q`, end.text), end)
		assert.Contains(t, events, fmt.Sprintf(`{"messageMetadata":{"note":%q},"type":"finish"}`, end.note), end)

		saved := gjson.Get(bodyOf(t, p.send(t, "ann", "GET /chats/"+chat+"/messages", "")), "1")
		assert.Equal(t, end.text, saved.Get("text").Str, end)
		assert.Equal(t, end.note, saved.Get("note").Str, end)

		assert.Equal(t, events, bodyOf(t, p.ask(t, chat, "hi")), "a retry must get the same events")
	}

	_, events := s.exchange(p, "broken", "hi", func(c modelCall) { c.finishWith("half", "") })
	assert.NotContains(t, events, "finish")
	assert.Contains(t, bodyOf(t, p.send(t, "ann", "GET /chats/broken/messages", "")), `"note":"Incomplete."`)
}

func TestChatOmitsTheThoughtsInAListOfContent(t *testing.T) {
	s, p := startChatPod(t)
	_, events := s.exchange(p, "1", "hi", func(c modelCall) {
		c.words <- thinking
		c.finish("two")
	})
	assert.Contains(t, events, `"delta":"one "`)

	history := bodyOf(t, p.send(t, "ann", "GET /chats/1/messages", ""))
	assert.Equal(t, "one two", gjson.Get(history, "1.text").Str)
}

func TestChatOmitsRejectedQuestionsFromThePrompt(t *testing.T) {
	s, p := startChatPod(t, "OPENAI_API_KEY=test")
	s.exchange(p, "1", "first", func(c modelCall) { c.finish("one") })
	assert.Contains(t, bodyOf(t, p.ask(t, "1", flagged)), questionRejected)
	s.nextCall()
	s.exchange(p, "1", "filtered", func(c modelCall) { c.finishWith("", "content_filter") })
	call, _ := s.exchange(p, "1", "last", func(c modelCall) { c.finish("two") })
	assert.Equal(t, `["first","one","last"]`, call.prompt)
}

func TestChatExplainsAndLogsTheErrorsOfProviders(t *testing.T) {
	s, p := startChatPod(t, "OPENAI_API_KEY=test")
	for i, failure := range []struct {
		modelError
		logged, shown string
	}{
		{fullContext, "5052 tokens", chatTooLong},
		{modelError{400, `{"error":{"message":"Input tokens exceed the configured limit","code":"context_length_exceeded"}}`}, "configured limit", chatTooLong},
		{modelError{400, `{"object":"error","message":"This model's maximum context length is 2048 tokens"}`}, "2048 tokens", chatTooLong},
		{modelError{400, `{"error":"The initial prompt is greater than the context length"}`}, "initial prompt", chatTooLong},
		{modelError{429, `{"error":{"message":"Request too large for this model on tokens per min","code":"rate_limit_exceeded"}}`}, "tokens per min", chatTooLong},
		{modelError{413, "<h1>413 Request Entity Too Large</h1>\nforged line"}, `</h1>\nforged line`, chatTooLong},
		{modelError{200, `data: {"error":{"message":"The context window has 1024 tokens"}}` + "\n\n"}, "1024 tokens", chatTooLong},
		{invalidPrompt, "invalid_prompt", questionRejected},
		{modelError{200, `data: {"error":{"message":"The input was flagged by moderation"}}` + "\n\n"}, "by moderation", questionRejected},
		{modelError{404, "404 page not found"}, "OPENAI_BASE_URL, which usually ends with /v1", unavailable},
		{wrongKey, "invalid_api_key", unavailable},
		{rateLimit, "Rate limit reached", unavailable},
		{modelError{200, ""}, "unexpected EOF", unavailable},
	} {
		s.modelFailure.Store(&failure.modelError)
		resp := p.ask(t, fmt.Sprint(i), "hi")
		s.nextCall()
		assert.JSONEq(t, fmt.Sprintf(`{"error":{"message":%q}}`, failure.shown), bodyOf(t, resp), failure.body)
		assert.Equal(t, failure.shown == unavailable, resp.StatusCode == http.StatusInternalServerError, failure.body)
		p.WaitFor(failure.logged)
	}
}

func TestChatDefaultsToAModelWithoutReasoning(t *testing.T) {
	s, p := startChatPod(t)
	call, _ := s.exchange(p, "1", "hi", func(c modelCall) { c.finish("one") })
	assert.Equal(t, "gpt-6-luna", call.body.Get("model").Str)
	assert.Equal(t, "none", call.body.Get("reasoning_effort").Str)
}

func TestChatChargesThePricesOfItsEnvironment(t *testing.T) {
	// An expensive answer costs 3.00 of the 5.00 in the budget.
	s, p := startChatPod(t, "OPENAI_MODEL=other", "OPENAI_INPUT_PRICE=9", "OPENAI_OUTPUT_PRICE=0.25")
	s.exchange(p, "1", "first", func(c modelCall) { c.finish(expensive) })
	s.exchange(p, "1", "second", func(c modelCall) { c.finish(expensive) })
	assert.Contains(t, bodyOf(t, p.ask(t, "1", "third")), "insufficient_quota")
}

func TestChatLimitsAnswersWithTheParameterOfTheModel(t *testing.T) {
	for model, parameter := range map[string]string{
		"llama3.2":     "max_tokens",
		"gpt-oss:20b":  "max_tokens",
		"gpt-6-luna":   "max_completion_tokens",
		"openai/o3":    "max_completion_tokens",
		"via-gateway":  "max_completion_tokens",
		"openai-alias": "max_completion_tokens",
	} {
		s, p := startChatPod(t, "OPENAI_MODEL="+model, "OPENAI_INPUT_PRICE=0", "OPENAI_OUTPUT_PRICE=0")
		s.prompts(p, "1", "first")
		call, _ := s.exchange(p, "1", "second", func(c modelCall) { c.finish("two") })
		assert.Equal(t, `["first","ok","second"]`, call.prompt, model)
		assert.Equal(t, `{"`+parameter+`":2000}`, call.body.Get("{max_tokens,max_completion_tokens}").Raw, model)
	}
}

func TestChatKeepsALimitThatHasWorked(t *testing.T) {
	s, p := startChatPod(t, "OPENAI_MODEL=llama3.2", "OPENAI_INPUT_PRICE=0", "OPENAI_OUTPUT_PRICE=0")
	s.prompts(p, "1", "first")
	s.prompts(p, "1", glitch)
	call, _ := s.exchange(p, "2", "other", func(c modelCall) { c.finish("two") })
	assert.EqualValues(t, 2000, call.body.Get("max_tokens").Int())
}

// The counts are those in the comment of model.ask.
func TestChatCallsAFailingProviderAFixedNumberOfTimes(t *testing.T) {
	s, p := startChatPod(t, "OPENAI_MODEL=llama3.2", "OPENAI_INPUT_PRICE=0", "OPENAI_OUTPUT_PRICE=0")
	s.allowsRetry.Store(true)

	for i, failure := range []struct {
		modelError
		calls, withOpenQuestions int
	}{
		{serverError, 3, 3},
		{rateLimit, 3, 3},
		{nginxTimeout, 1, 1},
		{cloudflareTimeout, 1, 1},
		{fullContext, 1, 2},
		{invalidPrompt, 1, 2},
		{hiddenReason, 2, 4},
	} {
		s.modelFailure.Store(&failure.modelError)
		assert.Len(t, s.prompts(p, fmt.Sprint("new", i), "hi"), failure.calls, failure.body)

		chat := fmt.Sprint("open", i)
		s.modelFailure.Store(&wrongKey)
		s.prompts(p, chat, "first")
		s.prompts(p, chat, "second")
		s.modelFailure.Store(&failure.modelError)
		assert.Len(t, s.prompts(p, chat, "third"), failure.withOpenQuestions, failure.body)
	}
}

func TestChatRenamesTheLimitOnlyAfterARefusal(t *testing.T) {
	for _, failure := range []struct {
		modelError
		parameter string
	}{
		{rateLimit, "max_tokens"},
		{modelError{429, `{"error":{"message":"Rate limit reached. Lower max_tokens or max_completion_tokens."}}`}, "max_tokens"},
		{oldLimit, "max_completion_tokens"},
		{modelError{500, oldLimit.body}, "max_completion_tokens"},
		{modelError{200, "data: " + oldLimit.body + "\n\n"}, "max_completion_tokens"},
	} {
		s, p := startChatPod(t, "OPENAI_MODEL=llama3.2", "OPENAI_INPUT_PRICE=0", "OPENAI_OUTPUT_PRICE=0")
		s.modelFailure.Store(&failure.modelError)
		s.prompts(p, "1", "first")
		s.modelFailure.Store(nil)

		call, _ := s.exchange(p, "2", "second", func(c modelCall) { c.finish("two") })
		assert.Equal(t, `{"`+failure.parameter+`":2000}`, call.body.Get("{max_tokens,max_completion_tokens}").Raw, failure.body)
	}
}

func TestChatReportsAnErrorBehindARefusedLimit(t *testing.T) {
	s, p := startChatPod(t, "OPENAI_MODEL=via-gateway", "OPENAI_INPUT_PRICE=0", "OPENAI_OUTPUT_PRICE=0")
	assert.Equal(t, http.StatusInternalServerError, p.ask(t, "1", sensitive).StatusCode)
	s.nextCall()
	s.nextCall()
	assert.NotContains(t, p.history(t, "1", "@this"), leftOut)
}

func TestChatNamesTheFaultOfARequest(t *testing.T) {
	_, p := startChatPod(t)
	for body, want := range map[string]string{
		`{id:1}`:               "not valid JSON",
		`{"id":"1"`:            "not valid JSON",
		`{"id":1,"text":"hi"}`: "wrong type",
		`{"text":"hi"}`:        `needs an "id"`,
		`{"id":"1"}`:           `needs a "text"`,

		`{"id":"1","text":"` + strings.Repeat("好", 10_001) + `"}`: "too long",
	} {
		resp := p.send(t, "ann", "POST /chats/1/messages", body)
		assert.Equal(t, http.StatusBadRequest, resp.StatusCode)
		assert.Contains(t, gjson.Get(bodyOf(t, resp), "error.message").Str, want)
	}
}
