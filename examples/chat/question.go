package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"unicode/utf8"

	"github.com/gin-gonic/gin"
)

// These limits count characters. The pages also check maxQuestion.
const (
	maxID       = 100
	maxQuestion = 10_000
)

var errAnswered = errors.New("this message is already answered")

// A question is the body of a request.
type question struct {
	ID      string `json:"id"`
	Text    string `json:"text"`
	Replace bool   `json:"replace"` // whether the request edits or regenerates
}

// readQuestion decodes and checks the body. Its errors are safe to show to the client.
func readQuestion(c *gin.Context) (q question, err error) {
	err = json.NewDecoder(c.Request.Body).Decode(&q)
	_, wrongType := errors.AsType[*json.UnmarshalTypeError](err)

	switch {
	case wrongType:
		return q, errors.New(`a value has the wrong type: send an object like {"id":"1","text":"hello","replace":false}`)
	case err != nil:
		return q, errors.New("the body is not valid JSON")
	case q.ID == "" || utf8.RuneCountInString(q.ID) > maxID:
		return q, fmt.Errorf(`the body needs an "id" of at most %d characters`, maxID)
	case q.Text == "":
		return q, errors.New(`the body needs a "text"`)
	case utf8.RuneCountInString(q.Text) > maxQuestion:
		return q, fmt.Errorf("the message is too long: the limit is %d characters", maxQuestion)
	}
	return q, nil
}

// saveQuestion returns the history, which then ends with the question.
func (s *service) saveQuestion(ctx context.Context, chat string, q question) ([]message, error) {
	messages, err := s.history.load(ctx, chat)
	if err != nil {
		return nil, err
	}

	messages, err = removeEarlierAttempt(messages, q)
	if err != nil {
		return nil, err
	}

	messages = append(messages, message{ID: q.ID, Role: "user", Text: q.Text})
	return messages, s.history.save(ctx, chat, messages)
}

// removeEarlierAttempt removes the message with the ID of q, so that the history has each question once.
func removeEarlierAttempt(messages []message, q question) ([]message, error) {
	i := slices.IndexFunc(messages, func(m message) bool { return m.ID == q.ID })
	if i < 0 {
		return messages, nil
	}

	answer, answered := answerTo(messages, i)
	switch {
	case q.Replace:
		return messages[:i], nil
	case !answered:
		return slices.Delete(messages, i, i+1), nil
	case answer.Text == "" && answer.Note == noteStopped:
		return slices.Delete(messages, i, i+2), nil
	}
	return nil, errAnswered
}
