package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"log"
	"net/http"
	"slices"

	"github.com/gin-gonic/gin"
	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/packages/ssestream"

	"github.com/reqlock/reqlock/middleware/lock"
)

var errAnswered = errors.New("this message is already answered")

type service struct {
	history redisHistory
	model   openai.Client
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

	stream := s.model.Chat.Completions.NewStreaming(ctx, prompt(messages))
	defer stream.Close()
	if err := stream.Err(); err != nil {
		// If the cause is a Stop or the budget, the guard replaces this response.
		fail(c, http.StatusInternalServerError, "the model is unavailable", err)
		return
	}
	answer, finished := relay(c, stream)

	switch cause := context.Cause(ctx); {
	case errors.Is(cause, lock.ErrLost):
		panic(http.ErrAbortHandler) // Another request can be changing the history by now.
	case finished:
	case errors.Is(cause, lock.ErrInterrupted):
		answer.Note = "Stopped."
	default:
		log.Print("the answer is incomplete: ", cmp.Or(stream.Err(), io.ErrUnexpectedEOF))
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
	send(c, gin.H{"type": "finish"})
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

// relay sends the model's text in the format that useChat reads, and reports whether the model has finished.
func relay(c *gin.Context, stream *ssestream.Stream[openai.ChatCompletionChunk]) (answer message, finished bool) {
	answer = message{ID: rand.Text(), Role: "assistant"}
	c.Header("X-Vercel-AI-UI-Message-Stream", "v1")
	send(c, gin.H{"type": "start", "messageId": answer.ID})
	send(c, gin.H{"type": "text-start", "id": "text"})
	for stream.Next() {
		for _, choice := range stream.Current().Choices {
			answer.Text += choice.Delta.Content
			finished = finished || choice.FinishReason != ""
			send(c, gin.H{"type": "text-delta", "id": "text", "delta": choice.Delta.Content})
		}
	}
	return answer, finished
}

func send(c *gin.Context, event any) {
	c.SSEvent("", event)
	c.Writer.Flush()
}

// fail logs err, and responds in the format of the guard's denials.
func fail(c *gin.Context, status int, text string, err error) {
	if err != nil && c.Request.Context().Err() == nil {
		log.Print(text, ": ", err)
	}
	c.AbortWithStatusJSON(status, gin.H{"error": gin.H{"message": text}})
}
