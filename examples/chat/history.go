package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"
)

type message struct {
	ID   string `json:"id"`
	Text string `json:"text"`
	Role string `json:"role"`
	Note string `json:"note,omitempty"` // reason why an answer is incomplete, or why prompts omit a question

	Accepted bool `json:"accepted,omitempty"` // whether the model has answered this question together with a later one
}

// redisHistory keeps the last 100 messages of each chat. Replace it with your database.
type redisHistory struct{ *redis.Client }

func (h redisHistory) load(ctx context.Context, chat string) (messages []message, err error) {
	data, err := h.Get(ctx, chat).Bytes()
	if errors.Is(err, redis.Nil) {
		return []message{}, nil
	} else if err == nil {
		err = json.Unmarshal(data, &messages)
	}
	return messages, err
}

func (h redisHistory) save(ctx context.Context, chat string, messages []message) error {
	data, _ := json.Marshal(messages[max(0, len(messages)-100):])
	return h.Set(ctx, chat, data, 0).Err()
}

func chatName(c *gin.Context) string {
	return fmt.Sprintf("history:%q:%q", fmt.Sprint(c.MustGet("userID")), c.Param("chat"))
}

func (s *service) listMessages(c *gin.Context) {
	messages, err := s.history.load(c.Request.Context(), chatName(c))
	if err != nil {
		fail(c, http.StatusServiceUnavailable, "the history is unavailable", err)
		return
	}
	c.Header("Cache-Control", "no-store")
	c.JSON(http.StatusOK, messages)
}
