package main

import (
	"cmp"
	"context"
	"io"
	"log"
	"net/http"
	"regexp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/option"
	"github.com/openai/openai-go/v3/packages/ssestream"

	"github.com/reqlock/reqlock/middleware/quota"
)

const (
	defaultModel    = "gpt-6-luna"
	maxAnswerTokens = 2000

	// Some providers respond with 200, and send an error as their first event. Our response waits
	// this long for that event, so that it can still have an error status.
	firstEventWait = 500 * time.Millisecond
)

// defaultPrice is OpenAI's price for a million tokens of defaultModel, in millionths of a dollar.
var defaultPrice = quota.Price{Input: 100_000, CacheRead: 10_000, CacheWrite: 125_000, Output: 500_000}

// openAIModel matches names such as gpt-5, openai/o3 and ft:gpt-4.1, but not gpt-oss, which other servers run.
var openAIModel = regexp.MustCompile(`^(openai/|ft:)?(gpt-|o)\d`)

type chunkStream = ssestream.Stream[openai.ChatCompletionChunk]

type model struct {
	client openai.Client
	name   string

	// OpenAI's own models need max_completion_tokens, which other servers can ignore or refuse.
	refusesMaxTokens atomic.Bool
	hasAnswered      atomic.Bool // whether any call has succeeded
}

// newModel returns a model that charges each call to the budget of the request's user.
func newModel(cfg config) *model {
	client := openai.NewClient(
		option.WithAPIKey(cfg.modelKey),
		option.WithBaseURL(cfg.modelURL),
		option.WithHTTPClient(&http.Client{Transport: quota.Transport(nil)}),
	)

	m := &model{client: client, name: cfg.modelName}
	m.refusesMaxTokens.Store(openAIModel.MatchString(m.name))
	return m
}

// ask returns the answer to the last message, as a stream that is at its first chunk.
// It calls onSlow if the provider has accepted a call, and that chunk is late.
//
// The cause of a rejection can be an earlier question that is still open. ask then calls the model
// without the open questions. If that call succeeds, ask marks them as rejected in messages.
func (m *model) ask(ctx context.Context, messages []message, onSlow func()) (*chunkStream, *modelFailure) {
	stream, failure := m.call(ctx, messages, onSlow)
	if failure == nil || ctx.Err() != nil || !suspectsOpenQuestions(failure, messages) {
		return stream, failure
	}

	log.Printf("calling the model again without the open questions (%v)", failure.cause)
	withoutOpen := slices.Clone(messages)
	rejectOpenQuestions(withoutOpen)

	stream, failure = m.call(ctx, withoutOpen, onSlow)
	if failure == nil {
		rejectOpenQuestions(messages)
	}
	return stream, failure
}

// suspectsOpenQuestions reports whether an open question can be the cause of failure.
func suspectsOpenQuestions(failure *modelFailure, messages []message) bool {
	if failure.mayDependOnPrompt() {
		return len(openQuestions(messages)) > 0
	}

	// Some gateways report a rejection like an error of their own. Such a question must not block the chat forever.
	return !failure.isOutage() && hasOldOpenQuestion(messages)
}

// call sends one prompt, with the token limit under a name that the provider accepts.
func (m *model) call(ctx context.Context, messages []message, onSlow func()) (*chunkStream, *modelFailure) {
	useMaxTokens := !m.refusesMaxTokens.Load()
	stream, failure := m.openStream(ctx, m.params(messages, useMaxTokens), onSlow)
	if failure == nil || !useMaxTokens || !failure.mayDependOnMaxTokens() {
		return stream, failure
	}

	// Azure and gateways offer OpenAI's models under any name.
	log.Printf("calling the model again with max_completion_tokens (%v)", failure.cause)
	maxTokensHasWorked := m.hasAnswered.Load()
	stream, secondFailure := m.openStream(ctx, m.params(messages, false), onSlow)

	onlyOtherNameWorks := secondFailure == nil && !maxTokensHasWorked
	switch {
	case onlyOtherNameWorks, failure.asksForCompletionTokens():
		m.refusesMaxTokens.Store(true)
	case secondFailure != nil && secondFailure.mayDependOnMaxTokens():
		return nil, failure // The provider rejects the prompt with both names.
	}
	return stream, secondFailure
}

// openStream sends one request, and waits for the first chunk.
func (m *model) openStream(ctx context.Context, params openai.ChatCompletionNewParams, onSlow func()) (*chunkStream, *modelFailure) {
	var resp *http.Response
	stream := m.client.Chat.Completions.NewStreaming(ctx, params, option.WithResponseInto(&resp))
	if awaitFirstChunk(stream, onSlow) {
		m.hasAnswered.Store(true)
		return stream, nil
	}
	defer stream.Close()

	return nil, explainError(cmp.Or(stream.Err(), io.ErrUnexpectedEOF), resp)
}

func (m *model) params(messages []message, useMaxTokens bool) openai.ChatCompletionNewParams {
	params := openai.ChatCompletionNewParams{Model: m.name, Messages: prompt(messages)}
	if useMaxTokens {
		params.MaxTokens = openai.Int(maxAnswerTokens)
	} else {
		params.MaxCompletionTokens = openai.Int(maxAnswerTokens)
	}

	if m.name == defaultModel {
		params.ReasoningEffort = openai.ReasoningEffortNone // Hidden reasoning would use the tokens of the answer.
	}
	return params
}

// awaitFirstChunk reports whether the stream has a chunk. The context of the stream limits the wait.
func awaitFirstChunk(stream *chunkStream, onSlow func()) bool {
	if stream.Err() != nil {
		return false
	}

	hasChunk := make(chan bool, 1)
	go func() { hasChunk <- stream.Next() }()

	select {
	case ok := <-hasChunk:
		return ok
	case <-time.After(firstEventWait):
		onSlow()
		return <-hasChunk
	}
}
