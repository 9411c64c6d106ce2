package docstest_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
)

// This file holds and runs the routes of resume.md and interrupting.md in docs/reference.

func addChatRoutes(mux *http.ServeMux, locks lock.Locker, user keyfuncs.Func, authenticate func(http.Handler) http.Handler, answer http.Handler) error {
	chat := keyfuncs.Join(keyfuncs.Const("chat"), keyfuncs.PathValue("chat"))
	guard, err := preset.Chat(locks, preset.ChatConfig{User: user, Session: chat}, middleware.WithBufferedBody())
	if err != nil {
		return err
	}
	mux.Handle("POST /chats/{chat}/messages", authenticate(httplock.Wrap(guard)(answer)))
	mux.Handle("POST /chats/{chat}/stop", authenticate(http.HandlerFunc(guard.Stop)))
	mux.Handle("GET /chats/{chat}/stream", authenticate(http.HandlerFunc(guard.Resume)))
	return nil
}

// newSlowChat returns a chat whose answers have two words, a minute apart.
func newSlowChat(t *testing.T) http.Handler {
	answer := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		fmt.Fprint(w, "data: one\n\n")
		_ = http.NewResponseController(w).Flush()
		if base.Sleep(r.Context(), time.Minute) {
			fmt.Fprint(w, "data: two\n\n")
		}
	})

	mux := http.NewServeMux()
	authenticate := func(next http.Handler) http.Handler { return next }
	require.NoError(t, addChatRoutes(mux, memlock.New(), keyfuncs.Header("X-User-ID"), authenticate, answer))
	return mux
}

// startAnswer sends a message of Ann, and returns when its first word is written. The channel
// receives the response's body, even if the guard aborts that response.
func startAnswer(chat http.Handler) <-chan string {
	body := make(chan string, 1)
	go func() {
		w := httptest.NewRecorder()
		r := httptest.NewRequest(http.MethodPost, "/chats/7/messages", nil)
		asAnn(r)

		defer func() {
			if p := recover(); p != nil && p != http.ErrAbortHandler {
				panic(p)
			}
			body <- w.Body.String()
		}()
		chat.ServeHTTP(w, r)
	}()

	synctest.Wait()
	return body
}

var asBob = sitetest.Set("X-User-ID", "bob")

func TestResumeRouteServesTheAnswerOnlyToItsUser(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		chat := newSlowChat(t)
		first := startAnswer(chat)

		assert.Equal(t, http.StatusNoContent, call(chat, "GET /chats/7/stream", asBob).Code)
		assert.Regexp(t, "(?s)data: one.*data: two", call(chat, "GET /chats/7/stream", asAnn).Body.String())
		assert.Contains(t, <-first, "data: two")
	})
}

func TestStopRouteEndsOnlyTheAnswerOfItsUser(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		chat := newSlowChat(t)
		first := startAnswer(chat)

		assert.JSONEq(t, `{"stopped":false}`, call(chat, "POST /chats/7/stop", asBob).Body.String())
		assert.JSONEq(t, `{"stopped":true}`, call(chat, "POST /chats/7/stop", asAnn).Body.String())
		assert.NotContains(t, <-first, "data: two")
	})
}
