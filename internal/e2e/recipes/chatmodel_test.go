package recipes_test

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit"
)

// A chatModel is a mock of OpenAI's API. If its first call is "tea?", it answers with the parts "1: " and "tea".
// These questions are special:
//
//	down?    gets 503
//	unpaid?  gets 429 with the code insufficient_quota
//	fail?    gets only the first part
//	slow?    gets the second part when finish is closed
//	essay?   is like slow?, and reserves nearly the whole daily budget
//	novel?   needs more than the daily budget
type chatModel struct {
	reasoningTime time.Duration // time before the first part
	answerTime    time.Duration // time between the two parts
	finish        chan struct{}

	url     string
	client  *http.Client
	calls   atomic.Int32 // calls that have reached the model
	stopped atomic.Int32 // calls that were cancelled
}

const tokensPerAnswer = 50

func (m *chatModel) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var call struct {
		Stream   bool
		Messages [1]struct{ Content string }
	}
	body, _ := io.ReadAll(r.Body)
	_ = json.Unmarshal(body, &call)
	topic := strings.TrimSuffix(call.Messages[0].Content, "?")
	number := m.calls.Add(1)
	if topic == "down" {
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}
	if topic == "unpaid" {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusTooManyRequests)
		fmt.Fprint(w, `{"error":{"type":"insufficient_quota","code":"insufficient_quota"}}`)
		return
	}

	const usage = `"usage":{"prompt_tokens":20,"completion_tokens":30}}`
	if !call.Stream {
		if m.work(r.Context(), topic) {
			w.Header().Set("Content-Type", "application/json")
			fmt.Fprintf(w, `{"object":"chat.completion","choices":[{"message":{"content":"%d: %s"},"finish_reason":"stop"}],`+usage, number, topic)
		}
		return
	}

	const chunk = `data: {"object":"chat.completion.chunk","choices":`
	base.Sleep(r.Context(), m.reasoningTime)
	w.Header().Set("Content-Type", "text/event-stream")
	fmt.Fprintf(w, chunk+`[{"delta":{"content":"%d: "}}]}`+"\n\n", number)
	w.(http.Flusher).Flush()
	if !m.work(r.Context(), topic) || topic == "fail" {
		return
	}

	fmt.Fprintf(w, chunk+`[{"delta":{"content":%q},"finish_reason":"stop"}]}`+"\n\n", topic)
	fmt.Fprint(w, chunk+`[],`+usage+"\n\ndata: [DONE]\n\n")
}

// work waits until the answer is ready. It returns false if the call is cancelled first.
func (m *chatModel) work(ctx context.Context, topic string) bool {
	if topic == "slow" || topic == "essay" {
		select {
		case <-m.finish:
		case <-ctx.Done():
		}
	}
	base.Sleep(ctx, m.answerTime)

	if ctx.Err() != nil {
		m.stopped.Add(1)
		return false
	}
	return true
}

func (m *chatModel) awaitCalls(t *testing.T, n int32) {
	t.Helper()
	require.Eventually(t, func() bool { return m.calls.Load() == n }, testkit.LongTimeout, time.Millisecond, "want %d calls", n)
}

// call does the work of an SDK. If send is nil, the model does not stream.
func (m *chatModel) call(ctx context.Context, question string, send func(string)) (text string, err error) {
	limit := 1000
	switch question {
	case "essay?":
		limit = 199_500
	case "novel?":
		limit = 300_000
	}

	body := fmt.Sprintf(`{"model":"m","stream":%t,"max_tokens":%d,"messages":[{"role":"user","content":%q}]}`, send != nil, limit, question)
	call, err := http.NewRequestWithContext(ctx, http.MethodPost, m.url+"/v1/chat/completions", strings.NewReader(body))
	if err != nil {
		return "", err
	}
	response, err := m.client.Do(call)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()

	err = io.ErrUnexpectedEOF
	for lines := bufio.NewScanner(response.Body); lines.Scan(); {
		var chunk struct {
			Choices []struct {
				Delta, Message struct{ Content string }
				Finish         string `json:"finish_reason"`
			}
		}
		_ = json.Unmarshal([]byte(strings.TrimPrefix(lines.Text(), "data: ")), &chunk) // Other lines have no choices.
		for _, choice := range chunk.Choices {
			text += choice.Delta.Content + choice.Message.Content
			if send != nil {
				send(choice.Delta.Content)
			}
			if choice.Finish != "" {
				err = nil
			}
		}
	}
	return text, err
}
