package join_test

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

var byUser = keyfuncs.Header("X-User")

// joinGuard returns a guard that shares responses.
func joinGuard(opts ...join.Option) func(http.Handler) http.Handler {
	return httplock.New(memlock.New(), byUser, middleware.WithJoin(join.New(nil, opts...)), middleware.WithWait(time.Minute))
}

// equalRequest returns a request with a fixed user and body.
func equalRequest(url string) *http.Request {
	r := httptest.NewRequest(http.MethodPost, url, strings.NewReader(`{"prompt":"the same for all"}`))
	r.Header.Set("X-User", "u")
	return r
}

// A discardWriter discards the response. It has the optional methods of net/http's HTTP/1 writer.
type discardWriter struct {
	header http.Header
	wrote  func(n int) // callback for every Write, or nil
}

func (w *discardWriter) Header() http.Header { return w.header }
func (w *discardWriter) WriteHeader(int)     {}

func (w *discardWriter) Write(p []byte) (int, error) {
	if w.wrote != nil {
		w.wrote(len(p))
	}
	return len(p), nil
}

func (w *discardWriter) WriteString(s string) (int, error) { return w.Write([]byte(s)) }
func (w *discardWriter) ReadFrom(src io.Reader) (int64, error) {
	return io.Copy(struct{ io.Writer }{w}, src)
}
func (w *discardWriter) Flush()                           {}
func (w *discardWriter) FlushError() error                { return nil }
func (w *discardWriter) CloseNotify() <-chan bool         { return nil }
func (w *discardWriter) SetReadDeadline(time.Time) error  { return nil }
func (w *discardWriter) SetWriteDeadline(time.Time) error { return nil }
func (w *discardWriter) EnableFullDuplex() error          { return nil }
func (w *discardWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	return nil, nil, http.ErrNotSupported
}

// startStream starts a leader and n followers, and waits until each has received the given number
// of bytes. The stream then stays open. finish ends the stream and waits for all requests.
func startStream(guard func(http.Handler) http.Handler, n, bytes int) (finish func()) {
	var ready, wg sync.WaitGroup
	leads, stopped := make(chan struct{}), make(chan struct{})
	handler := guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		token := make([]byte, 1<<10)
		close(leads)
		for range bytes / len(token) {
			_, _ = w.Write(token)
			w.(http.Flusher).Flush()
		}
		<-stopped
	}))

	enter := func() {
		ready.Add(1)
		left := bytes
		r, w := equalRequest("/"), &discardWriter{header: make(http.Header)}
		w.wrote = func(n int) {
			if left -= n; left == 0 {
				ready.Done()
			}
		}
		wg.Go(func() { handler.ServeHTTP(w, r) })
	}

	enter()
	<-leads
	for range n {
		enter()
	}
	ready.Wait()
	return func() { close(stopped); wg.Wait() }
}

// memory is the heap and stack memory in use, in bytes.
type memory struct{ heap, stacks int64 }

func (m memory) all() int64 { return m.heap + m.stacks }

func inUse() memory {
	var m runtime.MemStats
	runtime.GC()
	runtime.GC() // frees what the first cycle left behind
	runtime.ReadMemStats(&m)
	return memory{int64(m.HeapAlloc), int64(m.StackInuse)}
}

// streamMemory returns the memory that a leader and its followers use during an open stream.
func streamMemory(guard func(http.Handler) http.Handler, followers, bytes int) memory {
	before := inUse()
	finish := startStream(guard, followers, bytes)
	after := inUse()
	finish()
	return memory{after.heap - before.heap, after.stacks - before.stacks}
}

// The only two commands are the leader's acquire and release.
func TestFollowersSendNoRedisCommands(t *testing.T) {
	const requests = 200
	server := redistest.Start(t)
	locks := sitetest.OpenLocks(t, server)
	guard := httplock.New(locks, byUser, middleware.WithJoin(join.New(nil)))
	lease, err := locks.Acquire(t.Context(), "other", lock.Options{}) // opens the connections and loads the scripts
	require.NoError(t, err)
	require.NoError(t, lease.Release(t.Context()))

	monitor := server.Monitor(t)
	var runs, got atomic.Int32
	all := make(chan struct{})
	handler := guard(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		runs.Add(1)
		_, _ = w.Write([]byte(strings.Repeat("x", 10)))
		w.(http.Flusher).Flush()
		<-all
	}))

	var wg sync.WaitGroup
	for range requests {
		w := &discardWriter{header: make(http.Header)}
		w.wrote = func(int) {
			if got.Add(1) == requests {
				close(all)
			}
		}
		r := equalRequest("/")
		wg.Go(func() { handler.ServeHTTP(w, r) })
	}
	wg.Wait()

	require.EqualValues(t, 1, runs.Load())
	calls := monitor.Stop().TopLevel().WithoutSetUp()
	require.Equal(t, []string{"evalsha", "evalsha"}, calls.Names(), "%v", calls)
}
