package sockets_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

const tokensPerAnswer = 50

// longAnswer needs several of Telegram's messages. Each emoji takes two of their characters.
var longAnswer = strings.Repeat("Grüße ", 1000) + strings.Repeat(" ", 9000) + strings.Repeat("😀", 3000)

// A model imitates OpenAI's streams. It answers its first call, "tea?", with "1: " and "tea".
// If a question starts with "slow", the second part waits for release.
type model struct {
	t       *testing.T
	url     string
	release func()

	released chan struct{}
	mu       sync.Mutex
	prompts  [][]string
}

func startModel(t *testing.T) *model {
	m := &model{t: t, released: make(chan struct{})}
	m.release = sync.OnceFunc(func() { close(m.released) })
	m.url = sitetest.Serve(t, m, false).URL
	return m
}

func (m *model) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	question, number := m.record(r)
	if question == "broke?" {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusTooManyRequests)
		fmt.Fprint(w, `{"error":{"type":"insufficient_quota","code":"insufficient_quota","message":"You exceeded your current quota."}}`)
		return
	}

	w.Header().Set("Content-Type", "text/event-stream")
	writeChunk(w, fmt.Sprint(number, ": "), "")
	if strings.HasPrefix(question, "slow") {
		select {
		case <-m.released:
		case <-r.Context().Done():
			return
		}
	}

	text, reason, tokens := strings.TrimSuffix(question, "?"), "stop", tokensPerAnswer
	switch question {
	case "cut?":
		return
	case "endless?":
		reason = "length"
	case "thoughtful?": // A reasoning model of Mistral sends lists until its text has begun.
		const thought = `{"type":"thinking","thinking":[{"type":"text","text":"Hmm."}]}`
		fmt.Fprintf(w, `data: {"choices":[{"delta":{"content":[%s]}}]}`+"\n\n", thought)
		fmt.Fprintf(w, `data: {"choices":[{"delta":{"content":[%s,{"type":"text","text":"very "}]}}]}`+"\n\n", thought)
	case "long?":
		text = longAnswer
	case "costly?":
		tokens = 250_000
	case "thrifty?":
		tokens = 199_000 // leaves less than the output limit
	case "huge?": // exceeds the buffers of a connection, because the service escapes each < as six bytes
		for range 32 {
			writeChunk(w, strings.Repeat("<", 32<<10), "")
		}
	}
	writeChunk(w, text, reason)
	fmt.Fprintf(w, `data: {"object":"chat.completion.chunk","choices":[],"usage":{"prompt_tokens":20,"completion_tokens":%d}}`+"\n\ndata: [DONE]\n\n", tokens-20)
}

func writeChunk(w http.ResponseWriter, text, finishReason string) {
	reason := "null"
	if finishReason != "" {
		reason = strconv.Quote(finishReason)
	}
	fmt.Fprintf(w, `data: {"object":"chat.completion.chunk","choices":[{"delta":{"content":%q},"finish_reason":%s}]}`+"\n\n", text, reason)
	w.(http.Flusher).Flush()
}

func (m *model) record(r *http.Request) (question string, number int) {
	var call struct{ Messages []struct{ Content string } }
	_ = json.NewDecoder(r.Body).Decode(&call)
	var prompt []string
	for _, message := range call.Messages {
		question = message.Content
		prompt = append(prompt, question)
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	m.prompts = append(m.prompts, prompt)
	return question, len(m.prompts)
}

// calls returns the question of each call.
func (m *model) calls() (questions []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, prompt := range m.prompts {
		questions = append(questions, prompt[len(prompt)-1])
	}
	return questions
}

func (m *model) lastPrompt() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.prompts[len(m.prompts)-1]
}

func (m *model) awaitCall(question string) {
	m.t.Helper()
	require.Eventually(m.t, func() bool { return slices.Contains(m.calls(), question) }, patience, 10*time.Millisecond)
}
