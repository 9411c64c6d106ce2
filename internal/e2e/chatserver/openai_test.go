package chatserver

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/option"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/examples/chatserver/demomodel"
	"github.com/reqlock/reqlock/examples/chatserver/page"
	"github.com/reqlock/reqlock/middleware/quota"
)

var goodMorning = openai.ChatCompletionNewParams{
	Model:    "gpt-4o",
	Messages: []openai.ChatCompletionMessageParamUnion{openai.UserMessage("good morning")},
}

// An sdk is OpenAI's client with its default retry policy.
type sdk struct {
	openai.Client
	attempts atomic.Int32 // HTTP requests sent
}

func newOpenAI(p *pod) *sdk {
	client := &sdk{}
	client.Client = openai.NewClient(
		option.WithBaseURL(p.url+"/v1"),
		option.WithAPIKey("sk-test"),
		option.WithHeader(chatapi.UserHeader, "alice"),
		option.WithRequestTimeout(20*time.Second),
		option.WithMiddleware(func(r *http.Request, next option.MiddlewareNext) (*http.Response, error) {
			client.attempts.Add(1)
			return next(r)
		}))
	return client
}

// ask returns the complete answer, streamed or not. It resets the attempts.
func (s *sdk) ask(t *testing.T, params openai.ChatCompletionNewParams, stream bool, opts ...option.RequestOption) (*openai.ChatCompletion, error) {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	s.attempts.Store(0)
	if !stream {
		return s.Chat.Completions.New(ctx, params, opts...)
	}

	chunks := s.Chat.Completions.NewStreaming(ctx, params, opts...)
	defer chunks.Close()
	var answer openai.ChatCompletionAccumulator
	for chunks.Next() {
		assert.True(t, answer.AddChunk(chunks.Current()))
		assert.True(t, len(chunks.Current().Choices) > 0 || params.StreamOptions.IncludeUsage.Value, "unrequested usage chunk")
	}
	return &answer.ChatCompletion, chunks.Err()
}

// requireFinal checks that the SDK has parsed the error and has not retried.
func (s *sdk) requireFinal(t *testing.T, err error, status int, kind, code string) *openai.Error {
	t.Helper()
	var apiErr *openai.Error
	require.ErrorAs(t, err, &apiErr)
	assert.Equal(t, status, apiErr.StatusCode)
	assert.Equal(t, kind, apiErr.Type)
	assert.Equal(t, code, apiErr.Code)
	assert.NotEmpty(t, apiErr.Message)
	assert.EqualValues(t, 1, s.attempts.Load(), "attempts")
	return apiErr
}

// remainingTokens reads the quota from the rejection of an oversized request.
func (s *sdk) remainingTokens(t *testing.T) int64 {
	t.Helper()
	params := goodMorning
	params.MaxTokens = openai.Int(1 << 49)
	_, err := s.ask(t, params, false)
	rejection := s.requireFinal(t, err, 429, "insufficient_quota", "insufficient_quota")
	n, err := strconv.ParseInt(rejection.Response.Header.Get("X-Ratelimit-Remaining-Tokens"), 10, 64)
	require.NoError(t, err)
	return n
}

// awaitSettlement waits until the pod has charged its requests. A client can have its whole
// response before the charge, but the guard releases the lock only after the charge.
func (p *pod) awaitSettlement(t *testing.T) {
	t.Helper()
	require.Eventually(t, func() bool { return p.metric(t, "reqlock_held") == 0 }, 20*time.Second, time.Millisecond)
}

func TestSDKReadsAnswersUsageAndErrors(t *testing.T) {
	t.Parallel()
	direct := startPod(t, "-model-delay", "0", "-tokens-per-month", "1000000")
	relay := startPod(t, "-upstream", direct.url+"/v1", "-api-key", "sk-test", "-tokens-per-month", "1000000")
	resumable := startPod(t, "-upstream", direct.url+"/v1", "-tokens-per-month", "1000000", "-resume")

	for name, p := range map[string]*pod{"direct": direct, "relayed": relay, "resumable": resumable} {
		t.Run(name, func(t *testing.T) {
			client := newOpenAI(p)
			for _, tt := range []struct{ stream, usage bool }{{false, true}, {true, true}, {true, false}} {
				params := goodMorning
				if tt.stream && tt.usage {
					params.StreamOptions.IncludeUsage = openai.Bool(true)
				}

				before := client.remainingTokens(t)
				answer, err := client.ask(t, params, tt.stream)
				require.NoError(t, err)
				require.Len(t, answer.Choices, 1)
				assert.Contains(t, answer.Choices[0].Message.Content, "Hello alice, you said: “good morning”.")
				assert.Equal(t, "stop", answer.Choices[0].FinishReason)

				p.awaitSettlement(t)
				direct.awaitSettlement(t) // A relayed request is also charged there.
				charged := before - client.remainingTokens(t)
				assert.Positive(t, charged)
				if tt.usage {
					assert.EqualValues(t, 2, answer.Usage.PromptTokens)
					assert.Equal(t, charged-2, answer.Usage.CompletionTokens)
					assert.Equal(t, charged, answer.Usage.TotalTokens)
				} else {
					assert.Zero(t, answer.Usage.TotalTokens)
				}
			}

			models, err := client.Models.List(t.Context())
			require.NoError(t, err)
			require.Len(t, models.Data, 1)
			assert.Equal(t, demomodel.Name, models.Data[0].ID)

			_, err = client.ask(t, openai.ChatCompletionNewParams{Model: "m"}, false)
			assert.Equal(t, "messages", client.requireFinal(t, err, 400, "invalid_request_error", "").Param)
		})
	}
}

// The SDK changes some headers when it retries. The retry must still join the
// first attempt, and receive each token before the next one exists.
func TestSDKRetryJoinsTheRunningAnswer(t *testing.T) {
	t.Parallel()
	model, runs := startManualModel(t)
	client := newOpenAI(startPod(t, "-upstream", model))
	loseFirstResponse := option.WithMiddleware(func(r *http.Request, next option.MiddlewareNext) (*http.Response, error) {
		if client.attempts.Load() > 1 {
			return next(r)
		}
		resp, err := next(r.WithContext(t.Context())) // The server does not see a disconnect.
		require.NoError(t, err)
		t.Cleanup(func() { _ = resp.Body.Close() })
		return nil, syscall.ECONNRESET
	})

	stream := client.Chat.Completions.NewStreaming(t.Context(), goodMorning, loseFirstResponse)
	defer stream.Close()
	tokens := receive(t, runs)

	for _, token := range []string{"good", " morning", " to", " you"} {
		tokens <- token
		require.True(t, stream.Next(), stream.Err())
		require.Equal(t, token, stream.Current().Choices[0].Delta.Content)
	}

	close(tokens)
	require.True(t, stream.Next())
	require.False(t, stream.Next())
	require.NoError(t, stream.Err())
	assert.EqualValues(t, 2, client.attempts.Load())
	assert.Empty(t, runs)
}

func TestSDKDoesNotRetryUnderPolicyReject(t *testing.T) {
	t.Parallel()
	client := newOpenAI(startPod(t, "-model-delay", "1h", "-policy", "reject"))
	running := client.Chat.Completions.NewStreaming(t.Context(), goodMorning)
	defer running.Close()
	require.True(t, running.Next())
	_, err := client.ask(t, goodMorning, false)
	client.requireFinal(t, err, 429, "rate_limit_exceeded", "session_busy")
}

func TestSDKReportsAnInterrupt(t *testing.T) {
	t.Parallel()
	model, runs := startManualModel(t)
	p := startPod(t, "-upstream", model, "-policy", "interrupt")
	stream := newOpenAI(p).Chat.Completions.NewStreaming(t.Context(), goodMorning)
	defer stream.Close()
	receive(t, runs)

	second, failed := newOpenAI(p), make(chan error, 1)
	go func() {
		_, err := second.ask(t, goodMorning, false)
		failed <- err
	}()
	receive(t, runs)
	require.False(t, stream.Next())
	require.ErrorContains(t, stream.Err(), "interrupted")

	third := newOpenAI(p).Chat.Completions.NewStreaming(t.Context(), goodMorning)
	defer third.Close()
	second.requireFinal(t, receive(t, failed), 409, "conflict_error", "interrupted")
}

func TestSDKReadsReplays(t *testing.T) {
	t.Parallel()
	client := newOpenAI(startPod(t, "-model-delay", "0"))
	for _, stream := range []bool{false, true} {
		key := option.WithHeader("Idempotency-Key", fmt.Sprint(stream))
		first, err := client.ask(t, goodMorning, stream, key)
		require.NoError(t, err)
		assert.Contains(t, first.Choices[0].Message.Content, "good morning")
		retry, err := client.ask(t, goodMorning, stream, key)
		require.NoError(t, err)
		assert.Equal(t, first, retry)
	}
}

func TestSDKDoesNotRetryIdempotencyErrors(t *testing.T) {
	t.Parallel()
	truncated := serveTest(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		chatapi.StartStream(w).Send(json.RawMessage(`{"choices":[{"index":0,"delta":{"content":"Well"}}]}`))
	}))
	p := startPod(t, "-upstream", truncated)
	client := newOpenAI(p)
	ask := func(stream bool, key string) error {
		_, err := client.ask(t, goodMorning, stream, option.WithHeader("Idempotency-Key", key))
		return err
	}

	require.ErrorContains(t, ask(true, "k"), "cut_off")
	p.WaitFor("status=200") // The first request has ended, so the next one cannot join it.

	client.requireFinal(t, ask(true, "k"), 409, "conflict_error", "cut_short")
	client.requireFinal(t, ask(false, "k"), 422, "invalid_request_error", "reused")
	client.requireFinal(t, ask(true, "a key"), 400, "invalid_request_error", "bad_idempotency_key")
}

func TestSDKDoesNotRetryAnExhaustedQuota(t *testing.T) {
	t.Parallel()
	params := goodMorning
	params.MaxTokens = openai.Int(1000)
	for _, tt := range []struct {
		limit         quota.Limit
		served        int
		code, message string
	}{
		{quota.Tokens(100, quota.PerMonth(nil)), 0, "insufficient_quota", "100 tokens per month"},
		{quota.Tokens(100, time.Minute), 0, "insufficient_quota", "100 tokens per minute"},
		{quota.Requests(0, quota.PerMonth(nil)), 0, "insufficient_quota", "0 requests per month"},
		{quota.Requests(1, time.Hour), 1, "rate_limit_exceeded", "1 request per hour"},
	} {
		client := newOpenAI(serveParts(t, &page.Page{}, demomodel.Model{}, tt.limit))
		for range tt.served {
			_, err := client.ask(t, goodMorning, false)
			require.NoError(t, err)
		}

		for _, stream := range []bool{false, true} {
			_, err := client.ask(t, params, stream)
			assert.Contains(t, client.requireFinal(t, err, 429, tt.code, tt.code).Message, tt.message)
		}
	}
}

func TestSDKWaitsForARateLimit(t *testing.T) {
	t.Parallel()
	client := newOpenAI(serveParts(t, &page.Page{}, demomodel.Model{}, quota.Requests(1, time.Second)))
	for i := range 3 {
		_, err := client.ask(t, goodMorning, i%2 == 1)
		require.NoError(t, err)
		require.LessOrEqual(t, client.attempts.Load(), int32(2), "Retry-After was too short")
	}
	require.EqualValues(t, 2, client.attempts.Load(), "the limit was never reached")
}
