package existing_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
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
func runChatPod(router *gin.Engine, rdb redis.UniversalClient, authenticate gin.HandlerFunc, s *chatService, serve func(*quota.Budget)) error {
	locks, err := redislock.New(rdb) // Only this Locker shares an answer between pods.
	if err != nil {
		return err
	}
	defer locks.Close()
	sharer, err := join.For(locks, join.WithPrivate())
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

	guard := func(more ...middleware.Option) gin.HandlerFunc {
		return ginlock.New(locks, keyfuncs.Join(user, chat), append(more,
			middleware.WithBufferedBody(), middleware.WithDeny(deny),
			middleware.WithWait(10*time.Second),        // covers a Stop and its save
			middleware.WithMaxHold(10*time.Minute))...) // longer than your longest answer
	}
	guarded := guard(middleware.WithQuota(budget), middleware.WithJoin(sharer), middleware.WithCaller(user),
		middleware.WithDetach(2*time.Second)) // time for a retry to arrive
	router.Use(ginlock.QuietAborts())
	router.POST("/chats/:chat/messages", authenticate, guarded, s.answer)
	router.POST("/chats", authenticate, guarded, s.answer)

	router.GET("/chats/:chat/ask", authenticate, eventSource, guarded, s.answer)

	router.POST("/chats/:chat/questions", authenticate, guard(), s.postQuestion)
	router.GET("/chats/:chat/answer", authenticate, eventSource, guard(middleware.WithQuota(budget)), s.answer)

	serve(budget)
	return nil
}

func chatWithoutID() keyfuncs.Func {
	chat := keyfuncs.Const("chat")
	return chat
}

func sendEvent(w http.ResponseWriter, r *http.Request, kind, text string) {
	w.Header().Set("Content-Type", "text/event-stream")
	if r.Method == http.MethodGet { // for EventSource
		fmt.Fprint(w, "id: 1\n")
	}
	data, _ := json.Marshal(gin.H{"type": kind, "text": text})
	fmt.Fprintf(w, "data: %s\n\n", data)
}

func deny(w http.ResponseWriter, r *http.Request, d middleware.Denial) {
	text := "The chat cannot answer now."
	if d.Reason == middleware.InsufficientQuota {
		text = "Today's budget is too low."
	}

	if r.Method == http.MethodGet {
		w.Header().Set("Content-Type", "text/event-stream")
		w.WriteHeader(d.Status)
		sendEvent(w, r, "error", text)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(d.Status)
	_ = json.NewEncoder(w).Encode(gin.H{"type": "error", "text": text})
}

var modelClient = &http.Client{Transport: quota.Transport(nil)} // charges the budget

func (s *chatService) answer(c *gin.Context) {
	ctx := c.Request.Context()
	history, ok := s.saveQuestion(c) // responds itself after a failure
	if !ok {
		return
	}

	// Write nothing before the model's first text, so that deny can still respond.
	text, err := s.askModel(ctx, history, func(part string) {
		sendEvent(c.Writer, c.Request, "text", part)
		c.Writer.Flush()
	})
	if errors.Is(context.Cause(ctx), lock.ErrLost) {
		err = lock.ErrLost // Do not save: another request can hold the chat.
	} else if text != "" {
		saving, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Second) // also after a Stop
		defer cancel()
		complete := err == nil
		err = errors.Join(err, s.saveAnswer(saving, history, text, complete))
	}

	if err != nil {
		log.Printf("incomplete answer: %q", err)
		if !c.Writer.Written() {
			deny(c.Writer, c.Request, middleware.Denial{Status: 500}) // The budget's denial can replace this.
			return
		}
		sendEvent(c.Writer, c.Request, "error", "The answer is incomplete.")
		c.Writer.Flush()
		panic(http.ErrAbortHandler) // fetch throws, so the answer cannot look complete
	}
	sendEvent(c.Writer, c.Request, "done", "")
}

type always200 struct{ gin.ResponseWriter }

func (always200) WriteHeader(int) {}

func eventSource(c *gin.Context) {
	if c.GetHeader("Last-Event-ID") != "" { // from sendEvent
		c.AbortWithStatus(http.StatusNoContent)
	}
	c.Writer = always200{c.Writer}
}
