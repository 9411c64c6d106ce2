package docstest_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/resume"
)

func resumeRoutes(mux *http.ServeMux, locks *redislock.Locker, user keyfuncs.Func, chat http.HandlerFunc) error {
	key := keyfuncs.Join(user, keyfuncs.PathValue("chat"))
	streams, err := resume.For(locks)
	if err != nil {
		return err
	}
	g, err := middleware.NewGuard(locks, key, middleware.WithResume(streams, user))
	if err != nil {
		return err
	}
	mux.Handle("POST /chats/{chat}", httplock.Wrap(g)(chat))
	mux.HandleFunc("GET /chats/{chat}/stream", g.Resume)
	return nil
}

func TestDocumentedResumeRoutes(t *testing.T) {
	locks, err := redislock.New(redistest.Start(t).Client())
	require.NoError(t, err)
	defer locks.Close()
	mux := http.NewServeMux()
	require.NoError(t, resumeRoutes(mux, locks, keyfuncs.Header("User"), func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		_, _ = io.WriteString(w, "data: Hello\n\ndata: world\n\n")
	}))
	send := func(method, path, lastID string) string {
		w, r := httptest.NewRecorder(), httptest.NewRequest(method, path, nil)
		r.Header = http.Header{"User": {"ann"}, "Last-Event-Id": {lastID}}
		mux.ServeHTTP(w, r)
		return w.Body.String()
	}
	first, rest, found := strings.Cut(send(http.MethodPost, "/chats/7", ""), "\n\n")
	require.True(t, found)
	assert.Equal(t, rest, send(http.MethodGet, "/chats/7/stream", strings.TrimPrefix(first, "data: Hello\nid: ")))
}
