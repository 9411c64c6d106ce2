package resume_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/resume"
)

func TestDeadPodEndsWithAnErrorEvent(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const ttl = 2 * time.Second
		store := bubble.NewStore(t, bubble.Single)
		link := store.NewLink()
		handler, id := setup{redis: link.Client(), guard: []middleware.Option{middleware.WithTTL(ttl)}}.start(t).abandon()
		p := setup{redis: store.NewLink().Client()}.start(t)
		reader := p.get(id)
		handler.emit("2")
		last := reader.expect("2")

		link.Silence()
		died := time.Now()
		reader.expectError(middleware.Lost)
		assert.WithinRange(t, time.Now(), died.Add(ttl), died.Add(ttl+time.Second))
		p.get(last).expectError(middleware.Lost)
		assert.Equal(t, http.StatusNoContent, p.get("").status())
		for _, name := range store.Servers[0].Keys() {
			assert.Positive(t, store.Servers[0].TTL(name), name)
		}
	})
}

func TestLostRepliesDoNotRepeatEvents(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := newLink(t)
		p := setup{redis: link.Client()}.start(t)
		first, handler := p.post()
		handler.emit("1")
		reader := p.get("")
		reader.expect("1")

		link.HoldReplies()
		handler.emit("2")
		first.expect("1", "2")
		assert.Equal(t, http.StatusServiceUnavailable, p.get("").status())
		link.Cut()
		link.Resume()
		handler.emit("3")
		reader.expect("2", "3")
	})
}

func TestLostEntriesEndWithAnErrorEvent(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	p := setup{redis: server.Client()}.start(t)
	first, handler := p.post()
	handler.emit("1")
	reader := p.get("")
	run, _, _ := strings.Cut(reader.expect("1"), ":")

	require.NoError(t, server.Client().Del(t.Context(), server.Keys("*:"+run)...).Err())
	handler.emit("2")
	handler.end()
	reader.expectError(middleware.Lost)
	first.expect("1", "2")
	assert.Empty(t, first.rest())
}

func TestClientIsServedWhenTheLogFails(t *testing.T) {
	t.Parallel()
	for _, forbidden := range []string{"xread", "xadd"} { // Opening the log fails, or a later write fails.
		server := redistest.Start(t)
		require.NoError(t, server.Client().Do(t.Context(), "acl", "setuser", "default", "-"+forbidden).Err())

		first, handler := setup{redis: server.Client()}.start(t).post()
		handler.emit("1", "2")
		handler.end()
		first.expect("1", "2")
		assert.Empty(t, first.rest())

		// Otherwise the Locker's Close would wait for the log until it gives up.
		require.NoError(t, server.Client().Do(t.Context(), "acl", "setuser", "default", "+"+forbidden).Err())
	}
}

func TestStreamAboveALimitFailsOnlyResumedClients(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		limit  resume.Option
		reason middleware.Reason
	}{
		"WithMaxSize": {resume.WithMaxSize(4096), middleware.StreamGone},
		"WithMemory":  {resume.WithMemory(4096), middleware.Lost},
	} {
		warnings := make(chan error, 1)
		p := setup{log: []resume.Option{tt.limit}, guard: []middleware.Option{middleware.WithObserver(func(_ context.Context, e lock.Event) {
			if e, ok := e.(lock.Degraded); ok {
				warnings <- e.Err
			}
		})}}.start(t)

		first, handler := p.post()
		handler.emit("1")
		reader := p.get("")
		reader.expect("1")

		long := strings.Repeat("x", 5000)
		handler.write("data: " + long)
		handler.write("\n\ndata: 3\n\n")
		reader.expectError(tt.reason)

		handler.end()
		first.expect("1", long, "3")
		assert.Empty(t, first.rest())
		assert.ErrorContains(t, receive(t, warnings), name)
	}
}

func TestFullMemoryEvictsTheOldestStream(t *testing.T) {
	t.Parallel()
	p := setup{log: []resume.Option{resume.WithMemory(25_000)}}.start(t)
	long := strings.Repeat("x", 10_000)

	var ids []string
	for range 3 {
		handler, id := p.abandon()
		handler.emit(long)
		handler.end()
		ids = append(ids, id)
	}

	p.get(ids[2]).expect(long)
	p.get(ids[1]).expect(long)
	assert.Equal(t, http.StatusGone, p.get(ids[0]).status())
}

// A client that loses its network stops reading, but its connection stays open.
func TestStalledClientDoesNotBlockAResumedOne(t *testing.T) {
	smallBuffers := func(s *httptest.Server) {
		s.Config.ConnState = func(c net.Conn, _ http.ConnState) { _ = c.(*net.TCPConn).SetWriteBuffer(64 << 10) }
	}
	eachStore(t, setup{server: smallBuffers}, func(t *testing.T, a, b *pod) {
		stalled, handler := a.post()
		handler.emit("1")
		id := stalled.expect("1")
		if a != b { // with join
			a.send(http.MethodPost).expect("1")
		}

		reader, long := b.get(id), strings.Repeat("x", 100_000)
		for range 10 {
			handler.emit(long)
			reader.expect(long)
		}

		handler.end()
		assert.Empty(t, reader.rest())
		_, err := io.Copy(io.Discard, stalled.body)
		assert.Error(t, err)
	})
}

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
	bubble.Test(t, func(t *testing.T) {
		link := newLink(t)
		store := sitetest.OpenLinkedLocks(t, link)
		p := setup{guard: []middleware.Option{middleware.WithResume(resume.New(store), user)}}.start(t)
		handler, id := p.abandon()
		reader := p.get(id)
		handler.emit("2")
		reader.expect("2")

		link.Silence()
		stall := time.After(2 * time.Second)
		chunks := sitetest.ChatChunks(200)
		handler.write(sitetest.Events(chunks))
		started, startedID := p.abandon("Chat", "new")
		started.emit("2")
		started.end()
		handler.end()
		<-stall
		link.Resume()

		reader.expect(chunks...)
		assert.Empty(t, reader.rest())
		time.Sleep(time.Second)
		p.get(startedID, "Chat", "new").expect("2")
	})
}

func TestCloseWaitsUntilAFinishedStreamIsStored(t *testing.T) {
	t.Parallel()
	client := redistest.Start(t).Client()
	store := newLocker(t, client, patience)
	p := setup{guard: []middleware.Option{middleware.WithResume(resume.New(store), user)}}.start(t)
	handler, id := p.abandon()
	require.NoError(t, client.ConfigSet(t.Context(), "maxmemory", "1").Err())
	handler.emit("2")
	handler.end()

	closed := make(chan error, 1)
	go func() { closed <- store.Close() }()
	select {
	case <-closed:
		t.Fatal("Close returned before the end of the stream was stored")
	case <-time.After(200 * time.Millisecond):
	}
	require.NoError(t, client.ConfigSet(t.Context(), "maxmemory", "0").Err())
	require.NoError(t, receive(t, closed))

	reader := setup{redis: client}.start(t).get(id)
	reader.expect("2")
	assert.Empty(t, reader.rest())
}
