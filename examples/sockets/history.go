package main

import (
	"context"
	"encoding/json"
	"errors"
	"time"

	"github.com/redis/go-redis/v9"
)

const (
	keepChats   = 30 * 24 * time.Hour // after the last change
	maxTurns    = 50
	maxQuestion = 30_000 // bytes; enough for the 10,000 characters that page.js allows

	// deletedMark replaces a deleted history. Without it, a late message would create the chat again.
	deletedMark = "deleted"
)

var (
	errDeleted = errors.New("the chat is deleted")
	errTooLong = errors.New("the question is too long")
)

// A turn is a question with its answer.
type turn struct {
	ID       string `json:"id"`
	Question string `json:"question"`
	Answer   string `json:"answer"`
	Ending   kind   `json:"ending,omitempty"` // the kind of the last reply; empty while it is unknown
}

// redisHistory keeps the last turns of each chat. Replace it with your database.
type redisHistory struct{ client *redis.Client }

// historyName contains the user, so a client that names another user's chat gets a chat of its own.
func historyName(m message) string { return "turns:" + m.chatKey() }

func (h redisHistory) load(ctx context.Context, m message) (turns []turn, err error) {
	data, err := h.client.Get(ctx, historyName(m)).Result()
	switch {
	case errors.Is(err, redis.Nil):
		return []turn{}, nil
	case err != nil:
		return nil, err
	case data == deletedMark:
		return nil, errDeleted
	}

	err = json.Unmarshal([]byte(data), &turns)
	return turns, err
}

// saveQuestion returns the chat's turns, of which the last has the question of m.
func (h redisHistory) saveQuestion(ctx context.Context, m message) ([]turn, error) {
	if len(m.Text) > maxQuestion {
		return nil, errTooLong
	}
	turns, err := h.load(ctx, m)
	if err != nil {
		return nil, err
	}

	// A new attempt replaces its unanswered question.
	if last := len(turns) - 1; last >= 0 && turns[last].Question == m.Text && turns[last].Answer == "" {
		turns = turns[:last]
	}
	turns = append(turns, turn{ID: m.ID, Question: m.Text})
	return turns, h.save(ctx, m, turns)
}

// saveAnswer completes the last turn, if it still has the question of m. It is safe to repeat.
func (h redisHistory) saveAnswer(ctx context.Context, m message, last reply) error {
	turns, err := h.load(ctx, m)
	if err != nil {
		return err
	}
	if len(turns) == 0 || turns[len(turns)-1].ID != m.ID {
		return errors.New("the chat has changed")
	}

	answered := &turns[len(turns)-1]
	answered.Answer = last.Text
	answered.Ending = last.Kind
	return h.save(ctx, m, turns)
}

func (h redisHistory) save(ctx context.Context, m message, turns []turn) error {
	data, err := json.Marshal(turns[max(0, len(turns)-maxTurns):])
	if err != nil {
		return err
	}
	return h.client.Set(ctx, historyName(m), data, keepChats).Err()
}

// delete also succeeds for a chat that is already deleted, because a client can resend its deletion.
func (h redisHistory) delete(ctx context.Context, m message) error {
	return h.client.Set(ctx, historyName(m), deletedMark, keepChats).Err()
}
