// Package demomodel is the chat server's built-in model. It quotes the user's
// last message word by word, so that the example runs without an API key.
package demomodel

import (
	"cmp"
	"context"
	"crypto/rand"
	"net/http"
	"strings"
	"time"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
)

// Name is the model that Models lists. Requests may name any model.
const Name = "reqlock-demo"

// A Model answers chat requests.
type Model struct {
	Delay time.Duration // pause before each token
}

// Validate returns an error if body is not a chat request that Complete can answer.
func (Model) Validate(body []byte) *chatapi.Error {
	_, apiErr := parseChatRequest(body)
	return apiErr
}

// Complete answers the chat request in body. It stops when r's context is cancelled.
func (m Model) Complete(w http.ResponseWriter, r *http.Request, body []byte) {
	req, apiErr := parseChatRequest(body)
	if apiErr != nil {
		chatapi.WriteError(w, apiErr)
		return
	}

	// The bearer token also identifies a user, but it is a secret.
	name := cmp.Or(r.Header.Get(chatapi.UserHeader), req.User, "anonymous")
	a := answer{
		completion:   completion{ID: "chatcmpl-" + rand.Text(), Created: time.Now().Unix(), Model: req.Model},
		tokens:       quote(name, req.Messages),
		finishReason: "stop",
	}
	if limit := req.maxTokens(); limit != nil && *limit < len(a.tokens) {
		a.tokens = a.tokens[:*limit]
		a.finishReason = "length"
	}
	prompt := countWords(req.Messages)
	a.usage = usage{Prompt: prompt, Completion: len(a.tokens), Total: prompt + len(a.tokens)}

	if req.Stream {
		m.stream(w, r, a, req.StreamOptions.IncludeUsage)
	} else {
		m.respond(w, r, a)
	}
}

type answer struct {
	completion   completion // fields that all chunks share
	tokens       []string
	finishReason string
	usage        usage
}

func (m Model) respond(w http.ResponseWriter, r *http.Request, a answer) {
	if !sleep(r.Context(), time.Duration(len(a.tokens))*m.Delay) {
		chatapi.WriteCancelled(w, r)
		return
	}

	c := a.completion
	c.Object = "chat.completion"
	c.Usage = new(&a.usage)
	c.Choices = []choice{{Message: &delta{Role: "assistant", Content: new(strings.Join(a.tokens, ""))}, FinishReason: &a.finishReason}}
	chatapi.WriteJSON(w, http.StatusOK, c)
}

func (m Model) stream(w http.ResponseWriter, r *http.Request, a answer, includeUsage bool) {
	chunk := a.completion
	chunk.Object = "chat.completion.chunk"
	if includeUsage {
		chunk.Usage = new(*usage) // null in every chunk except the last
	}
	events := chatapi.StartStream(w)
	send := func(d delta, finishReason *string) {
		chunk.Choices = []choice{{Delta: &d, FinishReason: finishReason}}
		events.Send(chunk)
	}

	send(delta{Role: "assistant", Content: new("")}, nil)
	for _, token := range a.tokens {
		if !sleep(r.Context(), m.Delay) {
			events.Abort(r.Context())
		}
		send(delta{Content: &token}, nil)
	}
	send(delta{}, &a.finishReason)

	if includeUsage {
		chunk.Choices = []choice{}
		chunk.Usage = new(&a.usage)
		events.Send(chunk)
	}
	events.Done()
}

// sleep waits for d and reports whether ctx is still active.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// Models responds with the list of models.
func (Model) Models(w http.ResponseWriter, _ *http.Request) {
	type model struct {
		ID      string `json:"id"`
		Object  string `json:"object"`
		Created int64  `json:"created"`
		OwnedBy string `json:"owned_by"`
	}
	chatapi.WriteJSON(w, http.StatusOK, struct {
		Object string  `json:"object"`
		Data   []model `json:"data"`
	}{"list", []model{{Name, "model", 1767225600, "reqlock"}}})
}
