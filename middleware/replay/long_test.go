package replay_test

import (
	"io"
	"net/http"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/felixge/httpsnoop"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func sends(text string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, text) }
}

func TestResponseSizeLimits(t *testing.T) {
	t.Parallel()
	chat, download := sitetest.Events(sitetest.ChatChunks(100_000)), sitetest.Noise(2<<20)
	short := sitetest.Events(sitetest.ChatChunks(5000))
	hook := func(r replay.Response) bool { return string(r.Body) == short }
	locks, _ := openLocks(t)
	for name, tt := range map[string]struct {
		text     string
		opts     []replay.Option
		replayed bool
	}{
		"chat":                  {chat, nil, true},
		"chat-explicit-limit":   {short, []replay.Option{replay.WithMaxResponse(len(short) - 1)}, false},
		"chat-storable-hook":    {short, []replay.Option{replay.WithStorable(hook)}, true},
		"chat-complete-hook":    {short, []replay.Option{replay.WithComplete(hook)}, true},
		"download":              {download, nil, false},
		"download-raised-limit": {download, []replay.Option{replay.WithMaxResponse(64 << 20)}, true},
	} {
		t.Run(name, func(t *testing.T) {
			s := serve(t, setup{locks: locks, opts: tt.opts, handler: sends(tt.text)})
			require.True(t, s.get(key(name)).Text == tt.text)
			s.free()
			if retry := s.get(key(name)); tt.replayed {
				require.True(t, retry.Text == tt.text, "%.200s", retry.Text)
			} else {
				requireDenied(t, retry, http.StatusConflict, middleware.ResponseTooLarge, true)
				assert.ErrorContains(t, guardtest.Await[lock.Degraded](t, &s.seen).Err, "replay.WithMaxResponse")
			}
			s.requireRuns(1)
		})
	}
}

// stalledClients blocks the first write to each client that is named "stalled", until hangUp.
type stalledClients struct {
	blocked, released chan struct{}
	requests          sync.WaitGroup
}

func newStalledClients() *stalledClients {
	return &stalledClients{blocked: make(chan struct{}), released: make(chan struct{})}
}

func (c *stalledClients) wrap(next http.Handler) http.Handler {
	block := func([]byte) (int, error) {
		c.blocked <- struct{}{}
		<-c.released
		return 0, io.ErrClosedPipe
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.UserAgent() == "stalled" {
			w = httpsnoop.Wrap(w, httpsnoop.Hooks{Write: func(httpsnoop.WriteFunc) httpsnoop.WriteFunc { return block }})
		}
		next.ServeHTTP(w, r)
	})
}

func (c *stalledClients) send(s *site, idempotencyKey string) {
	client := &http.Client{Transport: new(http.Transport)} // A reused connection would repeat an aborted request.
	c.requests.Go(func() { sitetest.Post(client, s.URL+"/", key(idempotencyKey), set("User-Agent", "stalled")) })
	<-c.blocked
}

func (c *stalledClients) hangUp() {
	close(c.released)
	c.requests.Wait()
}

func TestStalledRetriesShareOneCopy(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}
	heap := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	for _, tokens := range []int{3000, 30_000} { // both versions of the format
		const retries = 30
		locks, _ := openLocks(t)
		stalled := newStalledClients()
		s := serve(t, setup{locks: locks, outside: stalled.wrap, handler: sends(sitetest.Events(sitetest.ChatChunks(tokens)))})
		s.get(key("k"))
		s.free()
		before := heap()
		for range retries {
			stalled.send(s, "k")
		}
		assert.Less(t, heap()-before, int64(5<<20))
		stalled.hangUp()
		assert.Len(t, guardtest.Of[lock.Replayed](&s.seen), retries)
	}
}

func TestStalledRetriesLeaveMemoryForOtherRequests(t *testing.T) {
	t.Parallel()
	stalled, limit := newStalledClients(), middleware.WithResponseMemory(1<<20)
	s := serve(t, setup{guard: []middleware.Option{limit}, outside: stalled.wrap, handler: sends(strings.Repeat("x", 800<<10))})
	s.get(key("a"))
	s.free()
	stalled.send(s, "a")
	assert.True(t, s.get(key("a")).replayed())
	assert.Equal(t, http.StatusOK, s.get(key("b"), body("other")).StatusCode)
	s.free()
	rejected := s.get(key("b"), body("other"))
	stalled.hangUp()
	requireDenied(t, rejected, http.StatusServiceUnavailable, middleware.Unavailable, false)
	assert.True(t, s.get(key("b"), body("other")).replayed())
}

func TestEvictedRecordIsReported(t *testing.T) {
	t.Parallel()
	s := serve(t, setup{recorder: replay.New(nil, time.Hour, replay.WithMemory(1, replay.DefaultBytes)), handler: sends("paid")})
	s.get(key("a"))
	s.get(key("b"))
	assert.ErrorContains(t, guardtest.Await[lock.Degraded](t, &s.seen).Err, "replay.WithMemory")
}
