package examples_test

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/replay"
)

const message = `{"id":"1","text":"one two three four five six"}`

func TestChatGuide(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	binary, redis := buildExample(t, "chat"), "REDIS_ADDR="+srv.Addr()
	a, b := startPod(t, binary, redis), startPod(t, binary, redis)

	t.Run("double click", func(t *testing.T) {
		leader := a.send(t, "ann", "POST /chats/click/messages", message)
		follower := b.send(t, "ann", "POST /chats/click/messages", message)
		assert.Equal(t, "joined", follower.Header.Get(middleware.RoleHeader))
		assert.Equal(t, bodyOf(t, leader), bodyOf(t, follower))
		assert.Regexp(t, `"role":"user".*"text":"one two three four five six[^"]*","role":"assistant"}]$`, bodyOf(t, b.send(t, "ann", "GET /chats/click/messages", "")))
		assert.Equal(t, "[]", bodyOf(t, b.send(t, "bob", "GET /chats/click/messages", "")))
	})

	t.Run("a resend of an answered message changes nothing", func(t *testing.T) {
		const question = `{"id":"1","text":"one"}`
		bodyOf(t, a.send(t, "ann", "POST /chats/resend/messages", question))
		bodyOf(t, a.send(t, "ann", "POST /chats/resend/messages", `{"id":"2","text":"two"}`))
		history := bodyOf(t, a.send(t, "ann", "GET /chats/resend/messages", ""))

		assert.Contains(t, bodyOf(t, b.send(t, "ann", "POST /chats/resend/messages", question)), "stream_gone")
		assert.Equal(t, history, bodyOf(t, a.send(t, "ann", "GET /chats/resend/messages", "")))
	})

	t.Run("a Stop does not reach another kind of key", func(t *testing.T) {
		locks := sitetest.OpenLocks(t, srv)
		pay := httplock.New(locks, keyfuncs.Join(keyfuncs.Const("ann"), keyfuncs.Const("7")))(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
			assert.Equal(t, `{"stopped":false}`, bodyOf(t, a.send(t, "ann", "POST /chats/7/stop", "")))
		}))
		w := httptest.NewRecorder()
		pay.ServeHTTP(w, httptest.NewRequest("POST", "/orders/7", nil))
		assert.Equal(t, http.StatusOK, w.Code)
	})

	checkRetryReloadAndStop(t, a, b)

	running := a.send(t, "ann", "POST /chats/shutdown/messages", message)
	a.shutDown(t)
	assert.Contains(t, bodyOf(t, running), "[DONE]")
	b.shutDown(t)
	assert.NotContains(t, a.Output()+b.Output(), "abort Handler", "a stopped answer is not a crash")
}

func TestChatGuideOnRedsync(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	main, overlay := filepath.Join(dir, "main.go"), filepath.Join(dir, "overlay.json")
	require.NoError(t, os.WriteFile(main, []byte(strings.ReplaceAll(read(t, examplePath("chat/main.go")), "redislock", "redsynclock")), 0o600))
	require.NoError(t, os.WriteFile(overlay, fmt.Appendf(nil, `{"Replace":{"main.go":%q}}`, main), 0o600))

	// The new import needs a line in go.mod, which the build adds to a copy.
	for _, name := range []string{"go.mod", "go.sum"} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(read(t, examplePath("chat/"+name))), 0o600))
	}
	binary := buildExample(t, "chat", "-overlay", overlay, "-mod=mod", "-modfile", filepath.Join(dir, "go.mod"))

	redis := "REDIS_ADDR=" + redistest.Start(t).Addr()
	a, b := startPod(t, binary, redis), startPod(t, binary, redis)
	checkRetryReloadAndStop(t, a, b)
	assert.NotContains(t, a.Output(), "configuration problem")
}

func checkRetryReloadAndStop(t *testing.T, a, b pod) {
	t.Run("retry", func(t *testing.T) {
		first := bodyOf(t, a.send(t, "ann", "POST /chats/retry/messages", `{"id":"1","text":"one"}`, "Idempotency-Key", "m1"))
		retry := b.send(t, "ann", "POST /chats/retry/messages", `{"id":"1","text":"one"}`, "Idempotency-Key", "m1")
		assert.Equal(t, "true", retry.Header.Get(replay.ReplayedHeader))
		assert.Equal(t, first, bodyOf(t, retry))
	})

	t.Run("reload", func(t *testing.T) {
		first := a.send(t, "ann", "POST /chats/reload/messages", message)
		id := nextEventID(t, first.Body)
		require.NoError(t, first.Body.Close())

		assert.Equal(t, http.StatusGone, b.send(t, "bob", "GET /chats/reload/stream", "", "Last-Event-ID", id).StatusCode)
		rest := bodyOf(t, b.send(t, "ann", "GET /chats/reload/stream", "", "Last-Event-ID", id))
		assert.Regexp(t, `(?s)^data:{"id":"text","type":"text-start"}.*one .*six.*\[DONE]`, rest)
	})

	t.Run("stop", func(t *testing.T) {
		running := a.send(t, "ann", "POST /chats/stop/messages", `{"id":"1","text":"`+strings.Repeat("more ", 100)+`"}`)
		id := nextEventID(t, running.Body)

		assert.Equal(t, `{"stopped":false}`, bodyOf(t, b.send(t, "bob", "POST /chats/stop/stop", "")))
		assert.Equal(t, `{"stopped":true}`, bodyOf(t, b.send(t, "ann", "POST /chats/stop/stop", "")))
		_, err := io.ReadAll(running.Body)
		assert.Error(t, err)

		events, err := io.ReadAll(b.send(t, "ann", "GET /chats/stop/stream", "", "Last-Event-ID", id).Body)
		assert.Error(t, err)
		assert.Contains(t, string(events), "interrupted")
	})
}

func nextEventID(t *testing.T, stream io.Reader) string {
	t.Helper()
	for lines := bufio.NewReader(stream); ; {
		line, err := lines.ReadString('\n')
		require.NoError(t, err)
		if id, ok := strings.CutPrefix(line, "id:"); ok {
			return strings.TrimSpace(id)
		}
	}
}
