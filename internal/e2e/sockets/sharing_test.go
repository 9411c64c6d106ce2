package sockets_test

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/quota"
)

// These tests run the service beside other code: guarded HTTP routes, and a copy of the released guide.

// serveRoute guards a handler with the key of docs/guides/existing-chat.md, and returns a function that posts to chat 1.
func (s *site) serveRoute(handler http.HandlerFunc, options ...middleware.Option) func(user string) sitetest.Answer {
	chat := keyfuncs.Join(keyfuncs.Const("chat"), keyfuncs.PathValue("chat"))
	guarded := httplock.New(sitetest.OpenLocks(s.t, s.redis), keyfuncs.Join(userHeader, chat), options...)
	mux := http.NewServeMux()
	mux.Handle("POST /chats/{chat}", guarded(handler))

	server := sitetest.Serve(s.t, mux, false)
	return func(user string) sitetest.Answer {
		return sitetest.Post(server.Client(), server.URL+"/chats/1", sitetest.Set("X-User", user))
	}
}

func noContent(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNoContent) }

func TestSocketAndHTTPLockOneKey(t *testing.T) {
	s, a, _ := start(t)
	ann := a.connect("ann")
	ann.start(question("m1", "slow?"))

	post := s.serveRoute(noContent, middleware.WithWait(0))
	assert.Equal(t, http.StatusTooManyRequests, post("ann").StatusCode)
	assert.Equal(t, http.StatusNoContent, post("bob").StatusCode)

	interrupt := s.serveRoute(noContent, middleware.WithInterrupt(30*time.Second))
	assert.Equal(t, http.StatusNoContent, interrupt("ann").StatusCode)
	assert.Equal(t, "[stopped]1: ", ann.last().String())
}

func TestSocketAndHTTPShareOneBudget(t *testing.T) {
	s, a, _ := start(t)
	modelClient := &http.Client{Transport: quota.Transport(nil)}
	post := s.serveRoute(func(w http.ResponseWriter, r *http.Request) {
		body := `{"model":"m","stream":true,"max_tokens":9,"messages":[{"role":"user","content":"costly?"}]}`
		call, _ := http.NewRequestWithContext(r.Context(), http.MethodPost, s.model.url+"/chat/completions", strings.NewReader(body))
		response, err := modelClient.Do(call)
		if assert.NoError(t, err) {
			defer response.Body.Close()
			_, _ = io.Copy(w, response.Body)
		}
	}, middleware.WithQuota(s.budget()))

	require.Equal(t, "[done]1: costly", a.connect("ann").ask(question("m1", "costly?")))
	assert.Equal(t, http.StatusTooManyRequests, post("ann").StatusCode)

	require.Equal(t, http.StatusOK, post("bob").StatusCode)
	assert.Equal(t, "[limit]", a.connect("bob").ask(question("m1", "tea?")))
	assert.Empty(t, a.history("bob", "1"))
	assert.Len(t, s.model.calls(), 2)
}

func TestServiceSharesItsRecordsWithTheReleasedGuide(t *testing.T) {
	s, a, _ := start(t)
	runner, err := once.New(sitetest.OpenLocks(t, s.redis), "messages", 24*time.Hour)
	require.NoError(t, err)
	askReleased := func(m message) string {
		recordID := keyfuncs.Key("ann", m.Chat, m.ID, fmt.Sprintf("%x", sha256.Sum256([]byte(m.Text))))
		last, _, err := once.Do(t.Context(), runner, recordID, func(context.Context) (reply, error) {
			return reply{Kind: "done", Text: "released"}, nil
		})
		require.NoError(t, err)
		return last.String()
	}
	ann := a.connect("ann")

	require.Equal(t, "[done]released", askReleased(question("m1", "tea?")))
	assert.Equal(t, "[done]released", ann.ask(question("m1", "tea?")))

	require.Equal(t, "[done]1: milk", ann.ask(question("m2", "milk?")))
	assert.Equal(t, "[done]1: milk", askReleased(question("m2", "milk?")))
}
