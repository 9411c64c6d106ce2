package sockets_test

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/quota"
)

// This file holds the functions that the reader of the guide supplies, and the mock model.

// app is the backend of the running test. The guide's code calls plain functions, so the tests cannot be parallel.
var app *backend

// A backend is what all pods share, apart from Redis: the model, the database and the messenger.
type backend struct {
	answerTime  time.Duration // time between the two parts of an answer
	modelURL    string
	modelClient *http.Client

	mu        sync.Mutex
	calls     []string            // questions that have reached the model
	histories map[string][]string // by "user/chat"
	posts     []string            // replies that the bot has posted
}

const tokensPerAnswer = 50

func startBackend(t *testing.T, answerTime time.Duration) {
	app = &backend{answerTime: answerTime, histories: map[string][]string{}}
	model := sitetest.Serve(t, http.HandlerFunc(app.serveModel), false)
	app.modelURL = model.URL
	app.modelClient = &http.Client{Transport: quota.Transport(model.Client().Transport)}
}

// serveModel answers its first call, "tea?", with "1: " and "tea". After "cut?", it omits the second part.
// "costly?" exceeds the daily budget, "huge?" gets more than 1 MiB, and "hang?" never ends.
func (b *backend) serveModel(w http.ResponseWriter, r *http.Request) {
	var call struct{ Messages [1]struct{ Content string } }
	body, _ := io.ReadAll(r.Body)
	_ = json.Unmarshal(body, &call)
	question := call.Messages[0].Content

	b.mu.Lock()
	b.calls = append(b.calls, question)
	number := len(b.calls)
	b.mu.Unlock()

	const chunk = `data: {"object":"chat.completion.chunk","choices":`
	w.Header().Set("Content-Type", "text/event-stream")
	fmt.Fprintf(w, chunk+`[{"delta":{"content":"%d: "}}]}`+"\n\n", number)
	w.(http.Flusher).Flush()
	if !base.Sleep(r.Context(), b.answerTime) {
		return
	}

	tokens := tokensPerAnswer
	switch question {
	case "cut?":
		return
	case "hang?":
		<-r.Context().Done()
		return
	case "costly?":
		tokens = 250_000
	case "huge?":
		fmt.Fprint(w, strings.Repeat(chunk+`[{"delta":{"content":"`+strings.Repeat("a", 32<<10)+`"}}]}`+"\n\n", 32))
	}
	fmt.Fprintf(w, chunk+`[{"delta":{"content":%q},"finish_reason":"stop"}]}`+"\n\n", strings.TrimSuffix(question, "?"))
	fmt.Fprintf(w, chunk+`[],"usage":{"prompt_tokens":20,"completion_tokens":%d}}`+"\n\ndata: [DONE]\n\n", tokens-20)
}

// askModel sends the last question. "novel?" needs more than the daily budget, and "panic?" panics after the first text.
func askModel(ctx context.Context, history []string, send func(string)) (text string, err error) {
	question := history[len(history)-1]
	limit := 1000
	if question == "novel?" {
		limit = 300_000
	}

	body := fmt.Sprintf(`{"model":"m","stream":true,"max_tokens":%d,"messages":[{"role":"user","content":%q}]}`, limit, question)
	call, err := http.NewRequestWithContext(ctx, http.MethodPost, app.modelURL+"/v1/chat/completions", strings.NewReader(body))
	if err != nil {
		return "", err
	}
	response, err := app.modelClient.Do(call)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusTooManyRequests {
		return "", quota.ErrExceeded
	}

	err = fmt.Errorf("%s without a finish reason", response.Status)
	for lines := bufio.NewScanner(response.Body); lines.Scan(); {
		var chunk struct {
			Choices []struct {
				Delta  struct{ Content string }
				Finish string `json:"finish_reason"`
			}
		}
		_ = json.Unmarshal([]byte(strings.TrimPrefix(lines.Text(), "data: ")), &chunk) // Other lines have no choices.
		for _, choice := range chunk.Choices {
			text += choice.Delta.Content
			send(choice.Delta.Content)
			if question == "panic?" {
				panic("a defect in askModel")
			}
			if choice.Finish != "" {
				err = nil
			}
		}
	}
	return text, err
}

// saveQuestion fails for the chat "foreign".
func saveQuestion(ctx context.Context, m message) (history []string, err error) {
	if m.Chat == "foreign" {
		return nil, errors.New("the chat belongs to another user")
	}
	if err := app.save(ctx, m, m.Text); err != nil {
		return nil, err
	}
	return app.history(m.User + "/" + m.Chat), nil
}

// saveAnswer fails for the question "unsaved?".
func saveAnswer(ctx context.Context, m message, text string, complete bool) error {
	if m.Text == "unsaved?" {
		return errors.New("the database is down")
	}
	if !complete {
		text += "…"
	}
	return app.save(ctx, m, text)
}

// deleteHistory panics for the chat "panic".
func deleteHistory(ctx context.Context, m message) error {
	if m.Chat == "panic" {
		panic("a defect in deleteHistory")
	}
	if err := ctx.Err(); err != nil {
		return err
	}

	app.mu.Lock()
	defer app.mu.Unlock()
	delete(app.histories, m.User+"/"+m.Chat)
	return nil
}

func askAndSaveTitle(ctx context.Context, _ message) error {
	_, err := askModel(ctx, []string{"title?"}, func(string) {})
	return err
}

// postReply panics for the question "unposted?".
func postReply(ctx context.Context, m message, r reply) error {
	if m.Text == "unposted?" {
		panic("a defect in postReply")
	}
	if err := ctx.Err(); err != nil {
		return err
	}

	app.mu.Lock()
	defer app.mu.Unlock()
	app.posts = append(app.posts, m.User+" "+r.String())
	return nil
}

func (r reply) String() string { return "[" + r.Kind + "]" + r.Text }

func (b *backend) save(ctx context.Context, m message, text string) error {
	if err := ctx.Err(); err != nil {
		return err
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	chat := m.User + "/" + m.Chat
	b.histories[chat] = append(b.histories[chat], text)
	return nil
}

func (b *backend) history(chat string) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.histories[chat])
}

func (b *backend) modelCalls() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.calls)
}

func (b *backend) posted() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.posts)
}
