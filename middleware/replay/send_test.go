package replay_test

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/felixge/httpsnoop"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func gzipped(text string) []byte {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	_, _ = w.Write([]byte(text))
	_ = w.Close()
	return b.Bytes()
}

func TestReplayIsExact(t *testing.T) {
	tests := []struct {
		name    string
		method  string
		handler http.HandlerFunc
	}{
		{"nothing", "POST", guardtest.Nothing},
		{"status only", "POST", func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusAccepted) }},
		{"text", "POST", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "hello") }},
		{"gzip", "POST", func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Encoding", "gzip")
			w.Header().Set("Content-Type", "text/plain")
			_, _ = w.Write(gzipped(strings.Repeat("hello ", 1000)))
		}},
		{"chunked", "POST", func(w http.ResponseWriter, _ *http.Request) {
			for i := range 5 {
				fmt.Fprint(w, i)
				_ = http.NewResponseController(w).Flush()
			}
		}},
		{"lines", "POST", func(w http.ResponseWriter, _ *http.Request) {
			w.Header()["X-Lines"] = []string{"a, b", "c", "", "d,e"}
			w.Header().Add("Outside", "of the handler")
			w.Header().Add("Link", "</x>; rel=next")
		}},
		{"removed", "POST", func(w http.ResponseWriter, _ *http.Request) { w.Header().Del("Outside") }},
		{"not UTF-8", "POST", func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("X-Bytes", "\xe9\xff") }},
		{"204", "POST", func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNoContent) }},
		{"404", "POST", func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "no", http.StatusNotFound) }},
		{"redirect", "POST", func(w http.ResponseWriter, r *http.Request) { http.Redirect(w, r, "/there", http.StatusSeeOther) }},
		{"HEAD", "HEAD", func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Length", "12345")
			w.WriteHeader(http.StatusOK)
		}},
		{"HEAD, a body", "HEAD", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "for GET") }},
		{"HEAD, no write", "HEAD", func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Content-Length", "7") }},
		{"304", "GET", func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Etag", `"x"`)
			w.WriteHeader(http.StatusNotModified)
		}},
		{"binary", "POST", func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(sitetest.Noise(100_000))) }},
		{"declared", "POST", func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Length", "100000")
			_, _ = w.Write([]byte(sitetest.Noise(100_000)))
		}},
		{"trailers", "POST", func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Trailer", "X-Declared")
			fmt.Fprint(w, "body")
			w.Header().Set("X-Declared", "1")
			w.Header().Set(http.TrailerPrefix+"X-Not", "2")
		}},
		{"103", "POST", func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Link", "</style.css>; rel=preload")
			w.WriteHeader(http.StatusEarlyHints)
			w.WriteHeader(http.StatusCreated)
		}},
		{"maximum size", "POST", func(w http.ResponseWriter, _ *http.Request) {
			_, _ = w.Write([]byte(sitetest.Noise(replay.DefaultMaxResponse)))
		}},
	}

	locks, _ := openLocks(t)
	eachProtocol(t, func(t *testing.T, p setup) {
		for _, tt := range tests {
			for _, inMemory := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s/memory=%v", tt.name, inMemory), func(t *testing.T) {
					p := p
					p.handler = tt.handler
					p.outside = func(next http.Handler) http.Handler {
						return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
							w.Header().Set("Outside", "of the guard")
							next.ServeHTTP(w, r)
						})
					}
					if !inMemory {
						p.locks = locks
					}
					s := serve(t, p)

					send := []change{key(fmt.Sprint(t.Name())), method(tt.method)}
					first := s.get(send...)
					require.False(t, first.replayed())

					for range 2 {
						again := s.get(send...)
						require.True(t, again.replayed())
						again.Header.Del(replay.ReplayedHeader)
						again.Header.Del("Date")
						first.Header.Del("Date")
						require.Equal(t, first.StatusCode, again.StatusCode)
						require.Equal(t, first.Header, again.Header)
						require.Equal(t, first.Trailer, again.Trailer)
						require.Equal(t, first.ContentLength, again.ContentLength)
						require.Equal(t, first.TransferEncoding, again.TransferEncoding)
						require.True(t, first.Text == again.Text, "the bodies differ")
					}
					s.requireRuns(1)
				})
			}
		}
	})
}

// If a response is too large to record, the handler does not run again and no part is replayed.
func TestRetryOfATooLargeResponseIsRejected(t *testing.T) {
	eachProtocol(t, func(t *testing.T, p setup) {
		locks, _ := openLocks(t)
		p.locks = locks
		p.handler = func(w http.ResponseWriter, _ *http.Request) {
			for range 10 {
				_, _ = w.Write([]byte(sitetest.Noise(1 << 20)))
			}
		}
		s := serve(t, p)

		first := s.get(key("k"))
		require.Len(t, first.Text, 10<<20)
		requireDenied(t, s.get(key("k")), http.StatusConflict, middleware.ResponseTooLarge, true)
		s.requireRuns(1)

		// The response to a HEAD request has no body, so it is not too large.
		s.get(key("head"), method(http.MethodHead))
		s.free() // The client receives the whole response before the handler returns.
		require.True(t, s.get(key("head"), method(http.MethodHead)).replayed())
	})
}

// flushRecorder records the data that is written between flushes.
type flushRecorder struct {
	*httptest.ResponseRecorder
	pieces []string
	piece  string
}

func (p *flushRecorder) Write(b []byte) (int, error) { p.piece += string(b); return len(b), nil }
func (p *flushRecorder) Flush()                      { p.pieces, p.piece = append(p.pieces, p.piece), "" }

func TestStreamsReplayFrameByFrame(t *testing.T) {
	guard := httplock.New(memlock.New(), keyfuncs.Const("k"), middleware.WithReplay(replay.New(nil, time.Minute)))
	h := guard(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		out := http.NewResponseController(w)
		_ = out.Flush()
		for i := range 3 {
			fmt.Fprintf(w, "data: %d", i)
			fmt.Fprint(w, "\n\n")
			_ = out.Flush()
		}
		fmt.Fprint(w, "data: last\n\n")
	}))

	for range 2 {
		w := &flushRecorder{ResponseRecorder: httptest.NewRecorder()}
		r := httptest.NewRequest(http.MethodPost, "/", nil)
		r.Header.Set("Idempotency-Key", "k")
		h.ServeHTTP(w, r)
		w.Flush()
		require.Equal(t, []string{"", "data: 0\n\n", "data: 1\n\n", "data: 2\n\n", "data: last\n\n"}, w.pieces)
	}
}

func TestSomeHeadersAreNotReplayed(t *testing.T) {
	s := serve(t, setup{handler: func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Access-Control-Allow-Origin", "https://first.example")
		h.Add("Set-Cookie", "a=b")
		h.Set("Www-Authenticate", "Basic")
		h.Set("X-Kept", "yes")
		h.Set("Connection", "X-Mine")
		h.Set("X-Mine", "1")
		h.Set(http.TrailerPrefix+"Set-Cookie", "early=trailer")
		fmt.Fprint(w, "body")
		_ = http.NewResponseController(w).Flush() // Without a flush, the response has a Content-Length and no trailer.
		h.Set(http.TrailerPrefix+"Set-Cookie", "c=d")
		h.Set(http.TrailerPrefix+"X-Kept", "too")
	}})

	first := s.get(key("k"))
	require.Equal(t, "a=b", first.Header.Get("Set-Cookie"))

	again := s.get(key("k"))
	require.True(t, again.replayed())
	for _, name := range []string{"Access-Control-Allow-Origin", "Set-Cookie", "Www-Authenticate", "Connection", "X-Mine"} {
		require.Empty(t, again.Header.Values(name), name)
	}
	require.Equal(t, "yes", again.Header.Get("X-Kept"))
	require.Equal(t, http.Header{"X-Kept": {"too"}}, again.Trailer)
}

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

// stalledClients blocks the first write to each client that is named "stalled", until disconnect.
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

func (c *stalledClients) disconnect() {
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

		stalled.disconnect()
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
	stalled.disconnect()
	requireDenied(t, rejected, http.StatusServiceUnavailable, middleware.Unavailable, false)
	assert.True(t, s.get(key("b"), body("other")).replayed())
}

func TestResponseLeavesMemoryAfterItsReplay(t *testing.T) {
	t.Parallel()
	stalled := newStalledClients()
	limit := middleware.WithResponseMemory(1 << 20)
	s := serve(t, setup{guard: []middleware.Option{limit}, outside: stalled.wrap, handler: sends(strings.Repeat("x", 800<<10))})
	s.get(key("a"))
	s.get(key("b"), body("other"))
	s.free()

	require.True(t, s.get(key("b"), body("other")).replayed())
	guardtest.Await[lock.Replayed](t, &s.seen)

	// While the memory is full, only a response that is still in memory can be replayed.
	stalled.send(s, "a")
	defer stalled.disconnect()
	assert.Equal(t, http.StatusServiceUnavailable, s.get(key("b"), body("other")).StatusCode)
}

func TestEvictedRecordIsReported(t *testing.T) {
	t.Parallel()
	s := serve(t, setup{recorder: replay.New(nil, time.Hour, replay.WithMemory(1, replay.DefaultBytes)), handler: sends("paid")})
	s.get(key("a"))
	s.get(key("b"))
	assert.ErrorContains(t, guardtest.Await[lock.Degraded](t, &s.seen).Err, "replay.WithMemory")
}
