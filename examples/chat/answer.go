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

	"github.com/reqlock/reqlock/middleware/lock"
)

type service struct {
	history redisHistory
	model   openai.Client
}

func (s *service) answer(c *gin.Context) {
	ctx := c.Request.Context()
	var question message
	if c.ShouldBindJSON(&question) != nil {
		fail(c, http.StatusBadRequest, `the body needs an "id" and a "text" of at most 10,000 characters`, nil)
		return
	}
	messages, err := s.history.load(ctx, chatName(c))
	switch i := slices.IndexFunc(messages, func(m message) bool { return m.ID == question.ID }); {
	case i < 0:
	case question.Replace:
		messages = messages[:i]
	case i+1 < len(messages) && messages[i+1].Role == "assistant":
		// After this code, the page loads the history.
		c.JSON(http.StatusGone, gin.H{"error": gin.H{"code": "stream_gone", "message": "this message is already answered"}})
		return
	default:
		messages = slices.Delete(messages, i, i+1) // An unanswered question moves to the end.
	}
	messages = append(messages, message{ID: question.ID, Role: "user", Text: question.Text})
	if err == nil {
		err = s.history.save(ctx, chatName(c), messages)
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
	c.Header("X-Vercel-AI-UI-Message-Stream", "v1")
	send := func(event any) { c.SSEvent("", event); c.Writer.Flush() }
	answer, finished := message{ID: rand.Text(), Role: "assistant"}, false
	send(gin.H{"type": "start", "messageId": answer.ID})
	send(gin.H{"type": "text-start", "id": "text"})
	for stream.Next() {
		for _, choice := range stream.Current().Choices {
			answer.Text += choice.Delta.Content
			finished = finished || choice.FinishReason != ""
			send(gin.H{"type": "text-delta", "id": "text", "delta": choice.Delta.Content})
		}
	}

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
	send(gin.H{"type": "text-end", "id": "text"})
	send(gin.H{"type": "finish"})
	send("[DONE]")
}

// fail logs err, and responds in the format of the guard's denials.
func fail(c *gin.Context, status int, text string, err error) {
	if err != nil && c.Request.Context().Err() == nil {
		log.Print(text, ": ", err)
	}
	c.AbortWithStatusJSON(status, gin.H{"error": gin.H{"message": text}})
}
