package resume_test

import (
	"bufio"
	"cmp"
	"context"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/redis/redisconn"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/resume"
)

func TestMain(m *testing.M) {
	if addr := os.Getenv(redisEnv); addr != "" {
		panic(serveProcess(addr))
	}
	slog.SetDefault(slog.New(slog.DiscardHandler))
	goleak.VerifyTestMain(m)
}

// patience is the timeout for events that must happen.
const patience = 30 * time.Second

var key, user = keyfuncs.Header("Chat"), keyfuncs.Header("User")

// A setup describes a pod.
type setup struct {
	redis   redis.UniversalClient // nil: locks and logs are in memory
	join    bool
	log     []resume.Option
	guard   []middleware.Option
	handler http.HandlerFunc // nil: the test controls the handler through pod.post
	server  func(*httptest.Server)
}

// A pod serves the guarded handler for POST, and Guard.Resume for GET.
type pod struct {
	t      *testing.T
	server *httptest.Server
	guard  *middleware.Guard
	calls  chan *call
	left   chan struct{} // one value for each POST whose context has ended
	served chan struct{} // one value for each POST that the guard has finished
}

func (s setup) start(t *testing.T) *pod {
	var shared *redislock.Locker
	var locks lock.Locker = memlock.New()
	if s.redis != nil {
		shared = newLocker(t, s.redis, redisconn.DefaultTimeout)
		locks = shared
	}

	opts := []middleware.Option{middleware.WithResume(resume.New(shared, s.log...), user)}
	if s.join {
		opts = append(opts, middleware.WithJoin(join.New(shared)))
	}
	g, err := middleware.NewGuard(locks, key, append(opts, s.guard...)...)
	require.NoError(t, err)

	p := &pod{t: t, guard: g, calls: make(chan *call, 100), left: make(chan struct{}, 100), served: make(chan struct{}, 100)}
	if s.handler == nil {
		s.handler = p.handle
	}

	mux := http.NewServeMux()
	mux.HandleFunc("GET /", g.Resume)
	mux.HandleFunc("POST /", func(w http.ResponseWriter, r *http.Request) {
		context.AfterFunc(r.Context(), func() { p.left <- struct{}{} })
		defer func() { p.served <- struct{}{} }()
		httplock.Wrap(g)(s.handler).ServeHTTP(w, r)
	})

	p.server = httptest.NewUnstartedServer(mux)
	if s.server != nil {
		s.server(p.server)
	}
	bubble.StartServer(t, p.server)
	return p
}

func newLocker(t *testing.T, client redis.UniversalClient, timeout time.Duration) *redislock.Locker {
	locks, err := redislock.New(client, redislock.WithRestartGrace(0), redislock.WithTimeout(timeout))
	require.NoError(t, err)
	t.Cleanup(func() { _ = locks.Close() })
	return locks
}

// eachStore runs test on two pods with Redis and join, and on one pod in memory without join.
func eachStore(t *testing.T, s setup, test func(t *testing.T, a, b *pod)) {
	t.Parallel()
	t.Run("memory", func(t *testing.T) {
		t.Parallel()
		p := s.start(t)
		test(t, p, p)
	})

	t.Run("redis and join", func(t *testing.T) {
		t.Parallel()
		s := s
		s.redis, s.join = redistest.Start(t).Client(), true
		test(t, s.start(t), s.start(t))
	})
}

// eachStoreInBubble is like eachStore on a fake clock.
func eachStoreInBubble(t *testing.T, s setup, test func(t *testing.T, a, b *pod)) {
	t.Run("memory", func(t *testing.T) {
		bubble.Test(t, func(t *testing.T) {
			p := s.start(t)
			test(t, p, p)
		})
	})

	t.Run("redis and join", func(t *testing.T) {
		bubble.Test(t, func(t *testing.T) {
			s := s
			s.redis, s.join = newLink(t).Client(), true
			test(t, s.start(t), s.start(t))
		})
	})
}

// newLink starts a Redis in the bubble of t.
func newLink(t *testing.T) *bubble.Link { return bubble.NewStore(t, bubble.Single).NewLink() }

func receive[T any](t *testing.T, c <-chan T) T {
	t.Helper()
	select {
	case v := <-c:
		return v
	case <-time.After(patience):
		t.Fatal("timed out")
		panic("unreachable")
	}
}

// A call is a running handler. It executes the steps that the test sends.
type call struct {
	pod   *pod
	ctx   context.Context
	steps chan func(http.ResponseWriter)
}

func (p *pod) handle(w http.ResponseWriter, r *http.Request) {
	c := &call{pod: p, ctx: r.Context(), steps: make(chan func(http.ResponseWriter), 100)}
	w.Header().Set("Content-Type", "text/event-stream")
	p.calls <- c

	for {
		select {
		case step, ok := <-c.steps:
			if !ok {
				return
			}
			step(w)
		case <-p.t.Context().Done():
			return
		}
	}
}

// write writes and flushes text. Like most handlers, it aborts the response after an error.
func (c *call) write(text string) {
	c.steps <- func(w http.ResponseWriter) {
		if _, err := io.WriteString(w, text); cmp.Or(err, http.NewResponseController(w).Flush()) != nil {
			panic(http.ErrAbortHandler)
		}
	}
}

func (c *call) emit(data ...string) {
	for _, d := range data {
		c.write("data: " + d + "\n\n")
	}
}

// end makes the handler return, and waits for the guard.
func (c *call) end() {
	close(c.steps)
	receive(c.pod.t, c.pod.served)
}

// A client is one request. Its methods wait for the response.
type client struct {
	t          *testing.T
	disconnect context.CancelFunc
	ready      chan struct{}
	resp       *http.Response
	err        error
	body       *bufio.Reader
}

// send starts a request of the user "ann" for the chat "c". header has pairs of names
// and values.
func (p *pod) send(method string, header ...string) *client {
	ctx, cancel := context.WithTimeout(p.t.Context(), patience)
	c := &client{t: p.t, disconnect: cancel, ready: make(chan struct{})}
	r, _ := http.NewRequestWithContext(ctx, method, p.server.URL, nil)
	for header = append([]string{"User", "ann", "Chat", "c"}, header...); len(header) > 0; header = header[2:] {
		r.Header.Set(header[0], header[1])
	}

	go func() {
		defer close(c.ready)
		if c.resp, c.err = p.server.Client().Do(r); c.err == nil {
			c.body = bufio.NewReader(c.resp.Body)
		}
	}()
	return c
}

func (p *pod) post(header ...string) (*client, *call) {
	return p.send(http.MethodPost, header...), receive(p.t, p.calls)
}

func (p *pod) get(lastID string, header ...string) *client {
	return p.send(http.MethodGet, append(header, "Last-Event-ID", lastID)...)
}

// abandon starts a handler, reads the event "1" and disconnects. It returns the event's ID.
func (p *pod) abandon(header ...string) (*call, string) {
	first, handler := p.post(header...)
	handler.emit("1")
	id := first.expect("1")
	first.disconnect()
	receive(p.t, p.left)
	return handler, id
}

func (c *client) response() *http.Response {
	c.t.Helper()
	<-c.ready
	require.NoError(c.t, c.err)
	return c.resp
}

func (c *client) status() int { return c.response().StatusCode }

// rest returns the unread part of a complete response.
func (c *client) rest() string {
	c.t.Helper()
	c.response()
	body, err := io.ReadAll(c.body)
	require.NoError(c.t, err)
	return string(body)
}

func (c *client) next() event {
	c.t.Helper()
	require.Equal(c.t, http.StatusOK, c.status())
	e, err := readEvent(c.body)
	require.NoError(c.t, err)
	return e
}

// expect reads events with the given data, and returns the last ID.
func (c *client) expect(data ...string) (id string) {
	c.t.Helper()
	for _, want := range data {
		e := c.next()
		require.Equal(c.t, want, e.data)
		id = e.id
	}
	return id
}

// expectError reads an error event and the abort after it, and returns the event's ID.
func (c *client) expectError(reason middleware.Reason) (id string) {
	c.t.Helper()
	e := c.next()
	require.Equal(c.t, "error", e.name)
	require.Contains(c.t, e.data, `"reason":"`+reason+`"`)
	_, err := io.ReadAll(c.body)
	require.ErrorIs(c.t, err, io.ErrUnexpectedEOF)
	return e.id
}

type event struct{ id, name, data string }

// readEvent reads one event. It does not use the package's parser, so it can detect errors of
// that parser.
func readEvent(r *bufio.Reader) (e event, _ error) {
	for {
		line, err := r.ReadString('\n')
		if err != nil {
			return event{}, err
		}

		line = strings.TrimRight(line, "\r\n")
		name, value, _ := strings.Cut(line, ":")
		switch value = strings.TrimPrefix(value, " "); {
		case line == "":
			return e, nil
		case name == "id":
			e.id = value
		case name == "event":
			e.name = value
		case name == "data":
			e.data += value
		}
	}
}
