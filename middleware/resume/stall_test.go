package resume_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/resume"
)

func TestLogIsReadableWhileRedisIsFull(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	p := setup{redis: server.Client()}.start(t)
	_, handler := p.post()
	handler.emit("1")
	require.Eventually(t, func() bool { return server.Commands("xadd")["xadd"] == 2 }, patience, time.Millisecond)

	require.NoError(t, server.Client().ConfigSet(t.Context(), "maxmemory", "1").Err())
	chunks := sitetest.ChatChunks(100)
	handler.write(sitetest.Events(chunks))
	reader := p.get("")
	reader.expect("1")
	require.NoError(t, server.Client().ConfigSet(t.Context(), "maxmemory", "0").Err())
	reader.expect(chunks...)
}

func TestLogsSurviveAStallOfRedis(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	store, err := redislock.New(server.Client()) // with the default timeout
	require.NoError(t, err)
	t.Cleanup(func() { _ = store.Close() })
	p := setup{guard: []middleware.Option{middleware.WithResume(resume.New(store), user)}}.start(t)
	handler, id := p.abandon()
	reader := p.get(id)
	handler.emit("2")
	reader.expect("2")

	server.Pause()
	stall := time.After(2 * time.Second)
	chunks := sitetest.ChatChunks(200)
	handler.write(sitetest.Events(chunks))
	started, startedID := p.abandon("Chat", "new")
	started.emit("2")
	started.end()
	handler.end()
	<-stall
	server.Resume()

	reader.expect(chunks...)
	assert.Empty(t, reader.rest())
	require.Eventually(t, func() bool { return len(server.Keys("*{new}:resume:*:*")) > 0 }, patience, time.Millisecond)
	p.get(startedID, "Chat", "new").expect("2")
}
