package examples_test

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/option"

	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/quota"
)

// This file has the prompt cache of docs/guides/prompt-cache.md, and the sample in the comment of quota.Transport.

func newAssistant(locks lock.Locker, client openai.Client) (*assistant, error) {
	cache, err := once.New(locks, "answers", 10*time.Minute, once.WithRepeatable(), once.WithWait(time.Minute))
	if err != nil {
		return nil, err
	}
	return &assistant{client: client, cache: cache}, nil
}

type assistant struct {
	client openai.Client
	cache  *once.Runner
}

// A reply is stored as JSON, so its fields must be exported.
type reply struct{ Text, FinishReason string }

var errNotWhole = errors.New("the answer is cut or empty")

// askCached is like ask, but uses the user's earlier answer to the same prompt.
func (a *assistant) askCached(ctx context.Context, user string, params openai.ChatCompletionNewParams, send func(string)) (reply, error) {
	prompt, err := json.Marshal(params) // the model, its settings and the whole conversation
	if err != nil {
		return reply{}, err
	}
	id := fmt.Sprintf("%x", sha256.Sum256(fmt.Appendf(nil, "%q%s", user, prompt)))

	called := false
	answer, hit, err := once.Do(ctx, a.cache, id, func(ctx context.Context) (reply, error) {
		called = true
		answer, err := a.ask(ctx, params, send)
		if err == nil && (answer.FinishReason != "stop" || answer.Text == "") {
			return answer, errNotWhole // After an error, Do stores nothing.
		}
		return answer, err
	})

	switch {
	case errors.Is(err, errNotWhole):
		return answer, nil
	case called:
		return answer, err
	case !hit: // The store is unavailable, or the wait for an identical prompt has ended.
		return a.ask(ctx, params, send)
	}

	if reservation, ok := quota.From(ctx); ok {
		_ = reservation.Cancel(ctx) // A hit is free. After a failure, Cancel retries in the background.
	}
	send(answer.Text)
	return answer, nil
}

// ask calls the model, and passes each part of the answer to send.
func (a *assistant) ask(ctx context.Context, params openai.ChatCompletionNewParams, send func(string)) (answer reply, err error) {
	stream := a.client.Chat.Completions.NewStreaming(ctx, params)
	defer stream.Close()

	for stream.Next() {
		for _, choice := range stream.Current().Choices {
			text := textOf(choice.Delta)
			answer.Text += text
			answer.FinishReason = cmp.Or(answer.FinishReason, choice.FinishReason)
			send(text)
		}
	}

	if answer.FinishReason == "" { // A broken stream can end without an error.
		return answer, cmp.Or(stream.Err(), io.ErrUnexpectedEOF)
	}
	return answer, nil
}

func (a *assistant) respond(c *gin.Context, params openai.ChatCompletionNewParams, regenerate bool) {
	send := func(text string) {
		c.SSEvent("", gin.H{"text": text})
		c.Writer.Flush()
	}

	var answer reply
	var err error
	if regenerate {
		answer, err = a.ask(c.Request.Context(), params, send)
	} else {
		user := fmt.Sprint(c.MustGet("userID")) // GetString would return "" for every ID that is not a string.
		answer, err = a.askCached(c.Request.Context(), user, params, send)
	}

	if err != nil {
		log.Print("no complete answer: ", err)
		if c.Writer.Written() {
			panic(http.ErrAbortHandler) // Half an answer must not look complete.
		}
		c.AbortWithStatus(http.StatusInternalServerError)
		return
	}
	c.SSEvent("", gin.H{"finishReason": answer.FinishReason})
	c.SSEvent("", "[DONE]")
}

func _() openai.Client {
	ai := openai.NewClient(option.WithHTTPClient(&http.Client{Transport: quota.Transport(nil)}))
	return ai
}

// textOf is the function that the guide takes from examples/chat/response.go.
func textOf(delta openai.ChatCompletionChunkChoiceDelta) (text string) {
	var parts []struct{ Text string } // A thought has no such field.
	if err := json.Unmarshal([]byte(delta.JSON.Content.Raw()), &parts); err != nil {
		return delta.Content + delta.Refusal
	}

	for _, part := range parts {
		text += part.Text
	}
	return text + delta.Refusal
}
