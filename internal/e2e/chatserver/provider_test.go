package chatserver

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/examples/chatserver/demomodel"
)

// A provider is an upstream that sends nothing, not even its headers, until the test tells it to.
type provider struct {
	url   string
	calls chan *modelCall
}

// A modelCall is one chat request that a provider has received.
type modelCall struct {
	prompt []string // each message as "role: content"
	steps  chan func(http.ResponseWriter)
	ended  <-chan struct{}
}

func startProvider(t *testing.T) *provider {
	t.Helper()
	p := &provider{calls: make(chan *modelCall, 8)}
	mux := http.NewServeMux()
	mux.HandleFunc("/models", demomodel.Model{}.Models)
	mux.HandleFunc("/chat/completions", func(w http.ResponseWriter, r *http.Request) {
		call := &modelCall{prompt: readPrompt(t, r), steps: make(chan func(http.ResponseWriter), 8), ended: r.Context().Done()}
		p.calls <- call
		call.serve(w)
	})
	p.url = serveTest(t, mux)
	return p
}

func readPrompt(t *testing.T, r *http.Request) (prompt []string) {
	var body struct {
		Messages []struct{ Role, Content string }
	}
	data, err := io.ReadAll(r.Body) // The server notices a disconnect only after the end of the body.
	assert.NoError(t, err)
	assert.NoError(t, json.Unmarshal(data, &body))

	for _, m := range body.Messages {
		prompt = append(prompt, m.Role+": "+m.Content)
	}
	return prompt
}

// serve runs the steps until the test ends the response or the pod disconnects.
func (c *modelCall) serve(w http.ResponseWriter) {
	for {
		select {
		case step, more := <-c.steps:
			if !more {
				return
			}
			step(w)
		case <-c.ended:
			return
		}
	}
}

// write sends text as part of an event stream. An empty text sends only the headers.
func (c *modelCall) write(text string) {
	c.steps <- func(w http.ResponseWriter) {
		w.Header().Set("Content-Type", "text/event-stream")
		_, _ = io.WriteString(w, text)
		_ = http.NewResponseController(w).Flush()
	}
}

func (c *modelCall) send(token string) {
	c.write(fmt.Sprintf("data: {\"choices\":[{\"delta\":{\"content\":%q}}]}\n\n", token))
}

// finish sends the last token and completes the answer.
func (c *modelCall) finish(token string) {
	c.send(token)
	c.write("data: [DONE]\n\n")
	close(c.steps)
}

const providerError = `{"error":{"message":"The model failed."}}`

// fail responds with an error status.
func (c *modelCall) fail(status int) {
	c.steps <- func(w http.ResponseWriter) { http.Error(w, providerError, status) }
	close(c.steps)
}

// failInStream responds with 200 and an error event.
func (c *modelCall) failInStream() {
	c.write("data: " + providerError + "\n\n")
	close(c.steps)
}
