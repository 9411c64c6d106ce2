package sockets_test

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log"
	"net/http"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/gorilla/websocket"

	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/quota"
)

// This file holds the code of docs/guides/sockets.md.

type messageService struct {
	locks   lock.Locker
	budget  *quota.Budget
	runner  *once.Runner
	running atomic.Int64 // messages from sockets that have no last reply yet
	closing atomic.Bool  // whether the pod is shutting down
}

func newMessageService(locks lock.Locker, budget *quota.Budget) (*messageService, error) {
	runner, err := once.New(locks, "messages", 24*time.Hour) // longer than a client resends
	if err != nil {
		return nil, err
	}
	return &messageService{locks: locks, budget: budget, runner: runner}, nil
}

// limitsOf returns the same limits as your HTTP routes use.
func limitsOf(user string) []quota.Limit {
	return []quota.Limit{quota.Tokens(200_000, quota.PerDay(nil))}
}

type message struct {
	User   string `json:"-"` // from your authentication, never from the client
	Chat   string `json:"chat"`
	ID     string `json:"id"`
	Text   string `json:"text"`
	Stop   bool   `json:"stop"`
	Delete bool   `json:"delete"`
}

type reply struct {
	ID   string `json:"id"`
	Kind string `json:"kind"`
	Text string `json:"text"`
}

// chatKey returns the key that your HTTP routes lock for this chat.
func (m message) chatKey() string { return keyfuncs.Key(m.User, keyfuncs.Key("chat", m.Chat)) }

// recordID is the same for a message and its resends. It is empty if User, Chat or ID is empty.
func (m message) recordID() string {
	textHash := fmt.Sprintf("%x", sha256.Sum256([]byte(m.Text)))
	return keyfuncs.Key(m.User, m.Chat, m.ID, textHash)
}

// answerOnce returns the last reply to m. Its caller must hold the chat's key.
func (s *messageService) answerOnce(ctx context.Context, m message, send func(reply)) (last reply) {
	last = reply{Kind: "failed"} // the result after a panic
	defer logPanic()

	stored, _, err := once.Do(ctx, s.runner, m.recordID(), func(ctx context.Context) (reply, error) {
		reservation, err := s.budget.ReserveJob(ctx, quota.Job{
			Limits: map[quota.Account][]quota.Limit{{Scope: "user", Subject: m.User}: limitsOf(m.User)},
		})
		if err != nil {
			return reply{}, err
		}
		defer reservation.Settle(ctx, 0) // counts the message; modelClient charges its tokens

		// Return no error from here on, because a resend would then call the model again.
		return converse(quota.NewContext(ctx, reservation), m, send), nil
	})

	switch {
	case err == nil:
		return stored
	case errors.Is(err, quota.ErrExceeded):
		return reply{Kind: "limit"}
	case errors.Is(err, once.ErrInProgress), errors.Is(err, lock.ErrUnavailable), ctx.Err() != nil:
		return reply{Kind: "busy"} // The answer can already exist.
	}
	log.Printf("no answer: %q", err)
	return reply{Kind: "failed"}
}

// logPanic recovers from a panic. Outside a handler's goroutine, that panic would end the pod.
func logPanic() {
	if p := recover(); p != nil {
		log.Printf("panic: %v\n%s", p, debug.Stack())
	}
}

func converse(ctx context.Context, m message, send func(reply)) reply {
	history, err := saveQuestion(ctx, m)
	if err != nil {
		log.Printf("question not saved: %q", err)
		return reply{Kind: "failed"}
	}

	text, err := askModel(ctx, history, func(part string) { send(reply{Kind: "text", Text: part}) })
	if errors.Is(context.Cause(ctx), lock.ErrLost) {
		return reply{Kind: "failed", Text: text} // Do not save: another message can hold the chat.
	}

	if text != "" {
		saving, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Second) // also after a Stop
		defer cancel()
		complete := err == nil
		if err := saveAnswer(saving, m, text, complete); err != nil {
			log.Printf("answer not saved: %q", err)
			return reply{Kind: "failed", Text: text}
		}
	}

	switch {
	case err == nil:
		return reply{Kind: "done", Text: text}
	case errors.Is(context.Cause(ctx), lock.ErrInterrupted):
		return reply{Kind: "stopped", Text: text}
	case errors.Is(err, quota.ErrExceeded):
		return reply{Kind: "limit", Text: text}
	}
	log.Printf("incomplete answer: %q", err)
	return reply{Kind: "failed", Text: text}
}

// fromSocket waits for the chat's key, and answers m. It always sends one last reply.
func (s *messageService) fromSocket(m message, send func(reply)) {
	s.running.Add(1)
	defer s.running.Add(-1)
	if s.closing.Load() {
		send(reply{Kind: "reconnect"})
		return
	}
	if m.recordID() == "" {
		send(reply{Kind: "failed"})
		return
	}
	if m.Delete {
		send(s.deleteChat(m))
		return
	}

	// The answer continues after a disconnect, so that a resend can get it.
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute) // longer than your longest answer
	defer cancel()

	last := reply{Kind: "busy"}
	err := lock.Do(ctx, s.locks, m.chatKey(), lock.Options{Wait: 10 * time.Second}, func(ctx context.Context) error {
		last = s.answerOnce(ctx, m, send)
		return nil
	})
	if err != nil {
		log.Printf("chat lock: %q", err)
	}
	send(last)
}

var upgrader websocket.Upgrader // rejects pages from other origins

func (s *messageService) serveSocket(w http.ResponseWriter, r *http.Request, user string) {
	conn, err := upgrader.Upgrade(w, r, nil)
	if err != nil {
		return // Upgrade has responded.
	}
	defer conn.Close()
	conn.SetReadLimit(1 << 20) // bytes in one message

	out := &socketWriter{conn: conn}
	active := make(chan struct{}, 4) // limits the goroutines of this socket
	for {
		m := message{User: user}
		if err := conn.ReadJSON(&m); err != nil {
			return // The client has left, or its message is invalid or too large.
		}

		if m.Stop {
			if _, err := s.locks.Interrupt(r.Context(), m.chatKey()); err != nil {
				log.Printf("stop: %q", err)
			}
			continue
		}

		send := func(next reply) { out.write(m.ID, next) }
		select {
		case active <- struct{}{}:
			go func() {
				defer func() { <-active }()
				s.fromSocket(m, send)
			}()
		default:
			send(reply{Kind: "busy"})
		}
	}
}

type socketWriter struct {
	mu   sync.Mutex // gorilla/websocket panics on concurrent writes
	conn *websocket.Conn
}

func (w *socketWriter) write(id string, r reply) {
	w.mu.Lock()
	defer w.mu.Unlock()

	// Without a deadline, a client that does not read would keep the chat's key.
	_ = w.conn.SetWriteDeadline(time.Now().Add(5 * time.Second))
	r.ID = id
	if err := w.conn.WriteJSON(r); err != nil {
		w.conn.Close() // The page reconnects and resends.
	}
}

func (s *messageService) addSocketRoute(router *gin.Engine, authenticate gin.HandlerFunc) {
	router.GET("/socket", authenticate, func(c *gin.Context) { s.serveSocket(c.Writer, c.Request, c.GetString("userID")) })
}

func (s *messageService) deleteChat(m message) (last reply) {
	last = reply{Kind: "failed"} // the result after a panic
	defer logPanic()

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	options := lock.Options{Wait: 30 * time.Second, Interrupt: true} // stops the running answer
	err := lock.Do(ctx, s.locks, m.chatKey(), options, func(ctx context.Context) error {
		return deleteHistory(ctx, m)
	})

	switch {
	case err == nil:
		return reply{Kind: "deleted"}
	case errors.Is(err, lock.ErrBusy), errors.Is(err, lock.ErrInterrupted), errors.Is(err, lock.ErrUnavailable):
		return reply{Kind: "busy"}
	}
	log.Printf("chat not deleted: %q", err)
	return reply{Kind: "failed"}
}

func (s *messageService) makeTitle(m message) error {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()

	reservation, err := s.budget.ReserveJob(ctx, quota.Job{
		Limits: map[quota.Account][]quota.Limit{{Scope: "user", Subject: m.User}: limitsOf(m.User)},
	})
	if err != nil {
		return err // quota.ErrExceeded if the budget is used up
	}
	defer reservation.Cancel(ctx) // keeps the charge of the call
	return askAndSaveTitle(quota.NewContext(ctx, reservation), m)
}

func (s *messageService) finishAnswersOnShutdown(srv *http.Server, background *sync.WaitGroup) {
	background.Add(1) // a sync.WaitGroup
	srv.RegisterOnShutdown(func() {
		defer background.Done()
		s.closing.Store(true)
		for s.running.Load() > 0 {
			time.Sleep(100 * time.Millisecond)
		}
	})
}

func (s *messageService) fromBot(c *gin.Context, m message, background *sync.WaitGroup) {
	if m.Stop {
		if _, err := s.locks.Interrupt(c.Request.Context(), m.chatKey()); err != nil {
			log.Printf("stop: %q", err)
		}
		c.Status(http.StatusOK) // also after an error, because a late Stop could end the next answer
		return
	}

	background.Go(func() {
		defer logPanic()
		err := doWhenFree(context.Background(), s.locks, m.chatKey(), func(ctx context.Context) error {
			last := s.answerOnce(ctx, m, func(reply) {}) // A bot posts only the last reply.

			posting, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*time.Second) // also after a Stop
			defer cancel()
			return postReply(posting, m, last)
		})
		if err != nil {
			log.Printf("bot: %q", err)
		}
	})
	c.Status(http.StatusOK)
}

// doWhenFree is from docs/guides/jobs.md.
func doWhenFree(ctx context.Context, locks lock.Locker, key string, work func(context.Context) error) error {
	deadline := time.Now().Add(10 * time.Minute) // longer than all the work that can queue for one key
	for {
		started := false
		err := lock.Do(ctx, locks, key, lock.Options{}.WaitUntil(deadline), func(ctx context.Context) error {
			started = true
			ctx, cancel := context.WithTimeout(ctx, 5*time.Minute) // well above the slowest run
			defer cancel()
			return work(ctx)
		})

		temporary := errors.Is(err, lock.ErrUnavailable) || errors.Is(err, lock.ErrQueueFull)
		if started || !temporary || time.Now().After(deadline) {
			return err
		}
		time.Sleep(time.Second)
	}
}
