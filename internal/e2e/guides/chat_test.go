package guides_test

import (
	"bufio"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/replay"
)

const message = `{"text":"one two three four five six"}`

func TestChatGuide(t *testing.T) {
	binary, redis := build(t, firstBlock(t, "chat.md", "go")), "REDIS_ADDR="+redistest.Start(t).Addr()
	a, b := startPod(t, binary, redis), startPod(t, binary, redis)

	t.Run("double click", func(t *testing.T) {
		leader := a.send(t, "ann", "POST /chats/click/messages", message, "Origin", "http://localhost:3000")
		follower := b.send(t, "ann", "POST /chats/click/messages", message, "Origin", "http://localhost:3000")
		assert.True(t, leader.Uncompressed, "whether the stream had gzip")
		assert.Equal(t, "joined", follower.Header.Get(middleware.RoleHeader))
		assert.Contains(t, follower.Header.Get("Access-Control-Expose-Headers"), middleware.RoleHeader)
		assert.Equal(t, bodyOf(t, leader), bodyOf(t, follower))
	})
	checkRetryReloadAndStop(t, a, b)

	running := a.send(t, "ann", "POST /chats/shutdown/messages", message)
	a.shutDown(t)
	assert.Contains(t, bodyOf(t, running), "[DONE]")
	b.shutDown(t)
}

func TestChatGuideOnRedsync(t *testing.T) {
	binary := build(t, strings.ReplaceAll(firstBlock(t, "chat.md", "go"), "redislock", "redsynclock"))
	redis := "REDIS_ADDR=" + redistest.Start(t).Addr()
	a, b := startPod(t, binary, redis), startPod(t, binary, redis)
	checkRetryReloadAndStop(t, a, b)
	a.WaitFor("shares answers only within a pod")
}

func checkRetryReloadAndStop(t *testing.T, a, b pod) {
	t.Run("retry", func(t *testing.T) {
		first := bodyOf(t, a.send(t, "ann", "POST /chats/retry/messages", `{"text":"one"}`, "Idempotency-Key", "m1"))
		retry := b.send(t, "ann", "POST /chats/retry/messages", `{"text":"one"}`, "Idempotency-Key", "m1")
		assert.Equal(t, "true", retry.Header.Get(replay.ReplayedHeader))
		assert.Equal(t, first, bodyOf(t, retry))
	})
	t.Run("reload", func(t *testing.T) {
		first := a.send(t, "ann", "POST /chats/reload/messages", message)
		id := nextEventID(t, first.Body)
		require.NoError(t, first.Body.Close())
		assert.Equal(t, http.StatusGone, b.send(t, "bob", "GET /chats/reload/stream", "", "Last-Event-ID", id).StatusCode)
		rest := bodyOf(t, b.send(t, "ann", "GET /chats/reload/stream", "", "Last-Event-ID", id))
		assert.Regexp(t, `(?s)^data:{"text":"two .*six .*\[DONE]`, rest)
	})
	t.Run("stop", func(t *testing.T) {
		running := a.send(t, "ann", "POST /chats/stop/messages", `{"text":"`+strings.Repeat("more ", 100)+`"}`)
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
