package main

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"time"
)

// A token is one word.
const (
	promptTokens = 10
	answerTokens = 20
	tokenDelay   = 30 * time.Millisecond
)

// A model simulates a provider. It bills the prompt of each call, and each token
// that it generates. It stops generating when its client disconnects.
type model struct {
	calls, billed atomic.Int64
}

func (m *model) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	prompt := strings.Fields(string(body))
	if err != nil || len(prompt) == 0 {
		http.Error(w, "the prompt is missing", http.StatusBadRequest)
		return
	}

	m.calls.Add(1)
	m.billed.Add(int64(len(prompt)))

	w.Header().Set("Content-Type", "text/event-stream")
	for _, token := range answerFor(prompt[0]) {
		select {
		case <-time.After(tokenDelay):
		case <-r.Context().Done():
			return
		}
		m.billed.Add(1)
		fmt.Fprintf(w, "data: %s\n\n", token)
		_ = http.NewResponseController(w).Flush() // A disconnect cancels the context.
	}
}

func promptOf(name string) string { return name + strings.Repeat(" word", promptTokens-1) }

// answerFor returns unique tokens, so that a user can detect a missing, repeated
// or foreign one.
func answerFor(name string) []string {
	tokens := make([]string, answerTokens)
	for i := range tokens {
		tokens[i] = fmt.Sprintf("%s/%d", name, i)
	}
	return tokens
}
