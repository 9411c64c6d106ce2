package main

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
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
	ID       string    `json:"id"`
	Question string    `json:"question"`
	Answer   string    `json:"answer"`
	Ending   kind      `json:"ending,omitempty"` // the kind of the last reply; empty while it is unknown
	Asked    time.Time `json:"asked,omitzero"`   // when the question was saved; zero after its last reply
}

// redisHistory keeps the last turns of each chat. Replace it with your database.
type redisHistory struct{ client *redis.Client }

// historyName contains the user, so a client that names another user's chat gets a chat of its own.
func historyName(m message) string { return "turns:" + m.chatKey() }

func (h redisHistory) load(ctx context.Context, m message) ([]turn, error) {
	return decodeTurns(h.client.Get(ctx, historyName(m)).Result())
}

func decodeTurns(data string, err error) (turns []turn, _ error) {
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

	return h.update(ctx, m, func(turns []turn) []turn {
		// A new attempt replaces its unanswered question.
		if last := len(turns) - 1; last >= 0 && turns[last].Question == m.Text && turns[last].Answer == "" {
			turns = turns[:last]
		}
		return append(turns, turn{ID: m.ID, Question: m.Text, Asked: time.Now()})
	})
}

// saveAnswer completes the turn of m, and adds that turn if Redis has lost it. It is safe to repeat.
func (h redisHistory) saveAnswer(ctx context.Context, m message, last reply) error {
	answered := turn{ID: m.ID, Question: m.Text, Answer: last.Text, Ending: last.Kind}
	_, err := h.update(ctx, m, func(turns []turn) []turn {
		for i, saved := range slices.Backward(turns) {
			if saved.ID == m.ID && saved.Question == m.Text {
				turns[i] = answered
				return turns
			}
		}
		return append(turns, answered)
	})
	return err
}

// update saves the result of change, unless the chat has changed meanwhile. The chat's lock is not enough,
// because a write that has timed out can still reach Redis later.
func (h redisHistory) update(ctx context.Context, m message, change func([]turn) []turn) (turns []turn, err error) {
	name := historyName(m)
	err = h.client.Watch(ctx, func(tx *redis.Tx) error {
		old, err := decodeTurns(tx.Get(ctx, name).Result())
		if err != nil {
			return err
		}

		turns = change(old)
		data, err := json.Marshal(turns[max(0, len(turns)-maxTurns):])
		if err != nil {
			return err
		}

		_, err = tx.TxPipelined(ctx, func(pipe redis.Pipeliner) error { return pipe.Set(ctx, name, data, keepChats).Err() })
		return err
	}, name)
	return turns, err
}

// delete also succeeds for a chat that is already deleted, because a client can resend its deletion.
func (h redisHistory) delete(ctx context.Context, m message) error {
	return h.client.Set(ctx, historyName(m), deletedMark, keepChats).Err()
}
