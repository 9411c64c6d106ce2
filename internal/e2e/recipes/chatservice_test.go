package recipes_test

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// A chatService has the functions that the reader of existing-chat.md supplies. Its two pods share one database.
type chatService struct {
	startsWithoutID bool // whether the first message has no chat ID
	hasStopButton   bool
	sendsKeepAlives bool
	addsTitle       bool // whether each answer starts a goroutine that makes a title
	saveTime        time.Duration
	saveErr         error

	// roundTrip is the time for a reply from Redis. It must be 0 if a model call is cancelled, because
	// the call's reader then waits on a mutex for the settlement, which stops the fake clock.
	roundTrip time.Duration

	model      chatModel
	pods       []*httptest.Server
	store      *bubble.Store
	locks      lock.Locker
	budget     *quota.Budget
	background sync.WaitGroup

	mu    sync.Mutex
	chats map[string]storedChat // by user and chat ID, such as "ann/1"
}

type storedChat struct {
	messages []string // A question ends with "?".
	changed  time.Time
	deleted  bool
}

func (c storedChat) endsWithQuestion() bool {
	return len(c.messages) > 0 && strings.HasSuffix(c.messages[len(c.messages)-1], "?")
}

func (c storedChat) endsWith(question string) bool {
	return c.endsWithQuestion() && c.messages[len(c.messages)-1] == question
}

func (c storedChat) hasAnswered(question string) bool {
	return len(c.messages) > 1 && !c.endsWithQuestion() && c.messages[len(c.messages)-2] == question
}

// A chatHistory is a chat's messages, up to the question that the model must answer.
type chatHistory struct {
	chat     string
	messages []string
	streams  bool
	client   gin.ResponseWriter // for keep-alives
}

func chatOf(c *gin.Context) string { return c.GetString("userID") + "/" + cmp.Or(c.Param("chat"), "1") }

func questionOf(c *gin.Context) string {
	body, _ := c.GetRawData()
	return cmp.Or(string(body), c.Query("text"))
}

func (s *chatService) saveQuestion(c *gin.Context) (history chatHistory, ok bool) {
	c.Header("Cache-Control", "no-store")
	chat := s.load(chatOf(c))
	if chat.deleted {
		c.JSON(http.StatusNotFound, gin.H{"type": "error", "text": "No such chat."})
		return history, false
	}

	route := path.Base(c.FullPath())
	switch route {
	case "regenerate":
		if !chat.endsWithQuestion() && len(chat.messages) > 0 {
			chat.messages = chat.messages[:len(chat.messages)-1]
		}
	case "answer": // postQuestion has saved the question.
	default:
		if question := questionOf(c); !chat.endsWith(question) {
			chat.messages = append(chat.messages, question)
			s.save(chatOf(c), chat.messages...)
		}
	}

	if !chat.endsWithQuestion() {
		deny(c.Writer, c.Request, middleware.Denial{Status: http.StatusConflict})
		return history, false
	}
	return chatHistory{chat: chatOf(c), messages: chat.messages, streams: route != "json", client: c.Writer}, true
}

// askModel sends the last question. If that is "panic?", it panics after the call and before any text.
func (s *chatService) askModel(ctx context.Context, history chatHistory, send func(string)) (string, error) {
	question := history.messages[len(history.messages)-1]
	switch {
	case question == "panic?":
		_, _ = s.model.call(ctx, question, nil)
		panic("bug")
	case !history.streams:
		return s.model.call(ctx, question, nil)
	case !s.sendsKeepAlives:
		return s.model.call(ctx, question, send)
	}

	stop := sendKeepAlives(ctx, history.client)
	defer stop()
	return s.model.call(ctx, question, func(part string) {
		stop()
		send(part)
	})
}

// sendKeepAlives writes a comment to w every ten seconds, until stop returns.
func sendKeepAlives(ctx context.Context, w gin.ResponseWriter) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var sender sync.WaitGroup
	sender.Go(func() {
		for base.Sleep(ctx, 10*time.Second) {
			w.Header().Set("Content-Type", "text/event-stream")
			fmt.Fprint(w, ": keep-alive\n\n")
			w.Flush()
		}
	})

	return func() {
		cancel()
		sender.Wait()
	}
}

func (s *chatService) saveAnswer(ctx context.Context, history chatHistory, text string, complete bool) error {
	time.Sleep(s.saveTime)
	if err := cmp.Or(ctx.Err(), s.saveErr); err != nil {
		return err
	}

	if !complete {
		text += "…"
	}
	s.save(history.chat, append(history.messages, text)...)

	if s.addsTitle {
		s.background.Go(func() {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
			defer cancel()
			_, _ = s.model.call(ctx, "slow?", nil) // The tests check only the call and its charge.
		})
	}
	return nil
}

func (s *chatService) postQuestion(c *gin.Context) {
	chat := s.load(chatOf(c))
	question := questionOf(c)
	switch {
	case chat.deleted:
		c.JSON(http.StatusNotFound, gin.H{"type": "error", "text": "No such chat."})
	case chat.hasAnswered(question) && chat.changed.After(c.GetTime("arrived")):
		c.JSON(http.StatusConflict, gin.H{"type": "error", "text": "This question has just been answered."})
	case chat.endsWith(question):
		s.save(chatOf(c), chat.messages...) // renews the time
	case chat.endsWithQuestion() && time.Since(chat.changed) < 5*time.Second:
		c.JSON(http.StatusConflict, gin.H{"type": "error", "text": "Another question is open."})
	default:
		s.save(chatOf(c), append(chat.messages, question)...)
	}
}

func (s *chatService) deleteChat(c *gin.Context) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.chats[chatOf(c)] = storedChat{deleted: true}
	c.Status(http.StatusNoContent)
}

// title sends the model's answer to the request's body, and saves nothing.
func (s *chatService) title(c *gin.Context) { s.respondWithCall(c) }

// summarize replaces the history with the model's answer to the request's body.
func (s *chatService) summarize(c *gin.Context) {
	if text, ok := s.respondWithCall(c); ok {
		s.save(chatOf(c), text)
	}
}

func (s *chatService) respondWithCall(c *gin.Context) (text string, ok bool) {
	text, err := s.model.call(c.Request.Context(), questionOf(c), nil)
	if err != nil {
		deny(c.Writer, c.Request, middleware.Denial{Status: http.StatusInternalServerError})
		return "", false
	}
	c.JSON(http.StatusOK, gin.H{"type": "done", "text": text})
	return text, true
}

func (s *chatService) load(id string) storedChat {
	s.mu.Lock()
	defer s.mu.Unlock()
	chat := s.chats[id]
	chat.messages = slices.Clone(chat.messages)
	return chat
}

// save replaces the whole chat, so it undoes a concurrent change or deletion.
func (s *chatService) save(id string, messages ...string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.chats[id] = storedChat{messages: slices.Clone(messages), changed: time.Now()}
}
