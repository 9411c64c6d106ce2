package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"slices"

	"github.com/gin-gonic/gin"
	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/option"
	"github.com/openai/openai-go/v3/packages/ssestream"

	"github.com/reqlock/reqlock/middleware/lock"
)

var errAnswered = errors.New("this message is already answered")

type service struct {
	history   redisHistory
	model     openai.Client
	modelName string
}

// answer saves a question, and streams the model's answer. The guard holds the lock of the chat meanwhile.
func (s *service) answer(c *gin.Context) {
	ctx := c.Request.Context()
	var question message
	if err := c.ShouldBindJSON(&question); err != nil {
		fail(c, http.StatusBadRequest, `the body needs an "id" and a "text" of at most 10,000 characters`, nil)
		return
	}
	messages, err := s.saveQuestion(ctx, chatName(c), question)
	if errors.Is(err, errAnswered) {
		// After this code, the page loads the history.
		c.JSON(http.StatusGone, gin.H{"error": gin.H{"code": "stream_gone", "message": errAnswered.Error()}})
		return
	}
	if err != nil {
		fail(c, http.StatusServiceUnavailable, "the history is unavailable", err)
		return
	}

	var resp *http.Response
	stream := s.model.Chat.Completions.NewStreaming(ctx, prompt(s.modelName, messages), option.WithResponseInto(&resp))
	defer stream.Close()
	if !stream.Next() { // Some servers send an error as their first event.
		status, text, reason := explainError(cmp.Or(stream.Err(), io.ErrUnexpectedEOF), resp)
		// If the cause is a Stop or the budget, the guard replaces this response.
		fail(c, status, text, fmt.Errorf("%q", reason))
		return
	}
	answer, finishReason := relay(c, stream)
	finished := finishReason != ""

	switch cause := context.Cause(ctx); {
	case errors.Is(cause, lock.ErrLost):
		panic(http.ErrAbortHandler) // Another request can be changing the history by now.
	case finished:
		answer.Note = explainEnd(finishReason, answer.Text)
	case errors.Is(cause, lock.ErrInterrupted):
		answer.Note = "Stopped."
	default:
		log.Printf("the answer is incomplete: %q", cmp.Or(stream.Err(), io.ErrUnexpectedEOF))
		answer.Note = "Incomplete."
	}
	if err := s.history.save(context.WithoutCancel(ctx), chatName(c), append(messages, answer)); err != nil {
		log.Print("cannot save the answer: ", err)
		finished = false
	}
	if !finished {
		panic(http.ErrAbortHandler) // Half an answer must not look complete.
	}
	send(c, gin.H{"type": "text-end", "id": "text"})
	send(c, gin.H{"type": "finish", "messageMetadata": gin.H{"note": answer.Note}})
	send(c, "[DONE]")
}

// saveQuestion returns the history, which then ends with the question.
func (s *service) saveQuestion(ctx context.Context, chat string, question message) ([]message, error) {
	messages, err := s.history.load(ctx, chat)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(messages, func(m message) bool { return m.ID == question.ID })
	switch {
	case i < 0: // The question is new.
	case question.Replace:
		messages = messages[:i]
	case i+1 < len(messages) && messages[i+1].Role == "assistant":
		return nil, errAnswered
	default:
		messages = slices.Delete(messages, i, i+1) // An unanswered question moves to the end.
	}
	messages = append(messages, message{ID: question.ID, Role: "user", Text: question.Text})
	return messages, s.history.save(ctx, chat, messages)
}

// relay sends the text of the current and later chunks in the format of useChat. A broken stream has no finishReason.
func relay(c *gin.Context, stream *ssestream.Stream[openai.ChatCompletionChunk]) (answer message, finishReason string) {
	answer = message{ID: rand.Text(), Role: "assistant"}
	c.Header("X-Vercel-AI-UI-Message-Stream", "v1")
	send(c, gin.H{"type": "start", "messageId": answer.ID})
	send(c, gin.H{"type": "text-start", "id": "text"})
	for more := true; more; more = stream.Next() {
		for _, choice := range stream.Current().Choices {
			text := choice.Delta.Content + choice.Delta.Refusal
			answer.Text += text
			finishReason = cmp.Or(finishReason, choice.FinishReason)
			send(c, gin.H{"type": "text-delta", "id": "text", "delta": text})
		}
	}
	return answer, finishReason
}

func send(c *gin.Context, event any) {
	c.SSEvent("", event)
	c.Writer.Flush()
}

// fail logs err, and responds in the format of the guard's denials.
func fail(c *gin.Context, status int, text string, err error) {
	if err != nil && c.Request.Context().Err() == nil {
		log.Printf("%s (%v)", text, err)
	}
	c.AbortWithStatusJSON(status, gin.H{"error": gin.H{"message": text}})
}
