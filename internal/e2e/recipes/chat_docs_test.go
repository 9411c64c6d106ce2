package recipes_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"path"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// This file holds the code of docs/guides/existing-chat.md.

// runChatPod adds the routes of all kinds of page, and calls serve while the Locker is open.
func runChatPod(router *gin.Engine, rdb redis.UniversalClient, authenticate gin.HandlerFunc, s *chatService, serve func(lock.Locker, *quota.Budget)) error {
	locks, err := redislock.New(rdb) // Only this Locker shares an answer between pods.
	if err != nil {
		return err
	}
	defer locks.Close()
	sharer, err := join.For(locks, join.WithPrivate()) // also shares responses with Cache-Control: no-store
	if err != nil {
		return err
	}

	user := ginlock.Value("userID") // from c.Set in authenticate; must be unique across tenants
	daily := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Tokens(200_000, quota.PerDay(nil))} }
	budget, err := quota.For(locks, []quota.Scope{{Name: "user", Subject: user, Limits: daily}}, quota.WithTransport())
	if err != nil {
		return err
	}

	// The ID can also come from keyfuncs.JSON or Query. Wrap a number in keyfuncs.Int, and a UUID in UUID.
	chat := keyfuncs.Join(keyfuncs.Const("chat"), keyfuncs.PathValue("chat"))
	if s.startsWithoutID {
		chat = chatWithoutID()
	}

	afterDisconnect := 10 * time.Minute // or 2 * time.Second; see the table
	if s.hasStopButton {
		afterDisconnect = 2 * time.Second
	}

	lockChat := func(more ...middleware.Option) gin.HandlerFunc {
		defaults := []middleware.Option{
			middleware.WithBufferedBody(), middleware.WithDeny(deny),
			middleware.WithWait(10 * time.Second),    // time for a stopped answer to end and be saved
			middleware.WithMaxHold(10 * time.Minute), // longer than your longest answer
		}
		return ginlock.New(locks, keyfuncs.Join(user, chat), append(defaults, more...)...) // The later option wins.
	}
	guarded := lockChat(middleware.WithQuota(budget), middleware.WithJoin(sharer), middleware.WithCaller(user),
		middleware.WithDetach(afterDisconnect))

	router.Use(ginlock.QuietAborts())
	router.POST("/chats/:chat/messages", authenticate, guarded, s.answer)
	router.POST("/chats/:chat/regenerate", authenticate, guarded, s.answer)
	router.DELETE("/chats/:chat", authenticate, lockChat(middleware.WithInterrupt(30*time.Second)), s.deleteChat)

	charged := ginlock.New(lock.Open, user, middleware.WithQuota(budget), middleware.WithDeny(deny))
	router.POST("/chats/:chat/title", authenticate, charged, s.title)

	router.GET("/chats/:chat/ask", authenticate, eventSource, guarded, s.answer)

	noteArrival := func(c *gin.Context) { c.Set("arrived", time.Now()) } // before the wait for the key
	router.POST("/chats/:chat/questions", authenticate, noteArrival, lockChat(), s.postQuestion)
	router.GET("/chats/:chat/answer", authenticate, eventSource,
		lockChat(middleware.WithQuota(budget), middleware.WithDetach(afterDisconnect)), s.answer)

	// The guide describes these routes without a sample.
	router.POST("/chats", authenticate, guarded, s.answer)
	router.POST("/chats/:chat/json", authenticate, guarded, s.answerWithJSON)
	router.POST("/chats/:chat/summary", authenticate, guarded, s.summarize)

	// The tests replace one of lockChat's defaults here.
	router.DELETE("/chats/:chat/if-idle", authenticate, lockChat(middleware.WithWait(0)), s.deleteChat)

	serve(locks, budget)
	return nil
}

func chatWithoutID() keyfuncs.Func {
	chat := keyfuncs.Const("chat")
	return chat
}

var modelClient = &http.Client{Transport: quota.Transport(nil)}

func deny(w http.ResponseWriter, r *http.Request, d middleware.Denial) {
	text := "The chat cannot answer now."
	if d.Reason == middleware.InsufficientQuota {
		text = "Today's budget is too low."
	}

	if readsEvents(r) {
		w.Header().Set("Content-Type", "text/event-stream")
		w.WriteHeader(d.Status)
		sendEvent(w, r, "error", text)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(d.Status)
	_ = json.NewEncoder(w).Encode(gin.H{"type": "error", "text": text})
}

// readsEvents reports whether your page reads the response to r as events, even after an error status.
func readsEvents(r *http.Request) bool {
	route := path.Base(r.URL.Path)
	return r.Method == http.MethodGet || route == "messages" || route == "regenerate"
}

func sendEvent(w http.ResponseWriter, r *http.Request, kind, text string) {
	w.Header().Set("Content-Type", "text/event-stream")
	if r.Method == http.MethodGet { // for EventSource
		fmt.Fprint(w, "id: 1\n")
	}
	data, _ := json.Marshal(gin.H{"type": kind, "text": text})
	fmt.Fprintf(w, "data: %s\n\n", data)
}

func (s *chatService) askAndSave(ctx context.Context, history chatHistory, send func(part string)) (string, error) {
	text, err := s.askModel(ctx, history, send)
	if errors.Is(context.Cause(ctx), lock.ErrLost) {
		return "", lock.ErrLost // Do not save: another request can hold the chat.
	}
	if text == "" {
		return "", err
	}

	saving, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Second) // also saves a stopped answer
	defer cancel()
	complete := err == nil
	return text, errors.Join(err, s.saveAnswer(saving, history, text, complete))
}

func (s *chatService) answerWithJSON(c *gin.Context) {
	history, ok := s.saveQuestion(c) // responds itself after a failure
	if !ok {
		return
	}

	text, err := s.askAndSave(c.Request.Context(), history, func(string) {})
	if err != nil {
		log.Printf("no answer: %q", err)
		deny(c.Writer, c.Request, middleware.Denial{Status: 500})
		return
	}
	c.JSON(http.StatusOK, gin.H{"type": "done", "text": text})
}

func (s *chatService) answer(c *gin.Context) {
	history, ok := s.saveQuestion(c) // responds itself after a failure
	if !ok {
		return
	}

	_, err := s.askAndSave(c.Request.Context(), history, func(part string) {
		sendEvent(c.Writer, c.Request, "text", part)
		c.Writer.Flush()
	})
	if err != nil {
		log.Printf("incomplete answer: %q", err)
		if !c.Writer.Written() {
			deny(c.Writer, c.Request, middleware.Denial{Status: 500}) // If the budget rejected the call, the client gets 429 instead.
			return
		}
		sendEvent(c.Writer, c.Request, "error", "The answer is incomplete.")
		c.Writer.Flush()
		panic(http.ErrAbortHandler) // fetch throws, so the answer cannot look complete
	}
	sendEvent(c.Writer, c.Request, "done", "")
}
