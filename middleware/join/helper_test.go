package join_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// patience is the timeout for events that should happen immediately.
const patience = 5 * time.Second

// eachProtocol runs test with an HTTP/1 server and with an HTTP/2 server.
func eachProtocol(t *testing.T, test func(t *testing.T, p setup)) {
	t.Run("HTTP1", func(t *testing.T) { test(t, setup{}) })
	t.Run("HTTP2", func(t *testing.T) { test(t, setup{http2: true}) })
}

// setup is the configuration of a site.
type setup struct {
	http2   bool
	locker  *redislock.Locker // Locker for sharing with other sites; nil: a private memlock
	sharer  []join.Option
	guard   []middleware.Option
	key     keyfuncs.Func                   // nil: the header X-User
	outer   func(http.Handler) http.Handler // middleware around the guard, or nil
	inner   func(http.Handler) http.Handler // middleware between the guard and the handler, or nil
	handler http.HandlerFunc                // nil: runSteps
	start   func(*httptest.Server)          // hook that configures the server before it starts
}

// A site is a server with a guarded handler that the test controls.
type site struct {
	*httptest.Server
	t      *testing.T
	sharer *join.Sharer
	locks  *locks
	guard  *middleware.Guard
	calls  chan *call
	over   chan struct{}
}

func serve(t *testing.T, p setup) *site {
	t.Helper()
	s := &site{t: t, sharer: join.New(p.locker, p.sharer...), locks: &locks{Locker: memlock.New()}, calls: make(chan *call), over: make(chan struct{})}
	if p.locker != nil {
		s.locks.Locker = p.locker
	}
	if p.key == nil {
		p.key = keyfuncs.Header("X-User")
	}

	opts := append([]middleware.Option{middleware.WithJoin(s.sharer), middleware.WithWait(time.Minute)}, p.guard...)
	var err error
	s.guard, err = middleware.NewGuard(s.locks, p.key, opts...)
	require.NoError(t, err)

	var h http.Handler = http.HandlerFunc(s.runSteps)
	if p.handler != nil {
		h = p.handler
	}
	if p.inner != nil {
		h = p.inner(h)
	}
	h = httplock.Wrap(s.guard)(h)
	if p.outer != nil {
		h = p.outer(h)
	}

	s.Server = startServer(t, p, h)
	t.Cleanup(func() { close(s.over) }) // runs before server.Close, which waits for the handlers
	return s
}

func startServer(t *testing.T, p setup, h http.Handler) *httptest.Server {
	server := httptest.NewUnstartedServer(h)
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	if p.start != nil {
		p.start(server)
	}
	server.EnableHTTP2 = p.http2
	bubble.StartServer(t, server)
	return server
}

// awaitViewers waits until exactly n requests wait for or receive a joinable response.
func (s *site) awaitViewers(n int) {
	s.t.Helper()
	require.Eventually(s.t, func() bool { return s.sharer.Viewers() == n }, patience, time.Millisecond, "%d viewers", n)
}

// request returns a request of user u.
func (s *site) request(method, path, body string) *http.Request {
	s.t.Helper()
	r, err := http.NewRequest(method, s.URL+path, strings.NewReader(body))
	require.NoError(s.t, err)
	r.Header.Set("X-User", "u")
	return r
}

// get returns the default request. name identifies the client in the test and does not affect
// request equality.
func (s *site) get(name string) *http.Request {
	r := s.request(http.MethodGet, "/", "")
	r.Header.Set("User-Agent", name)
	return r
}

// lead sends r and waits until the handler is called.
func (s *site) lead(r *http.Request) (*visitor, *call) {
	s.t.Helper()
	v := s.send(r)
	return v, s.next()
}

// join sends n default requests and waits until all of them are viewers.
func (s *site) join(n int) []*visitor {
	s.t.Helper()
	all := make([]*visitor, n)
	before := s.sharer.Viewers()
	for i := range all {
		all[i] = s.send(s.get("follower"))
	}
	s.awaitViewers(before + n)
	return all
}

// requireServes checks that a new request runs the handler and receives its response.
func (s *site) requireServes() {
	s.t.Helper()
	v, c := s.lead(s.get("another"))
	c.write("works")
	c.end()
	require.Equal(s.t, "works", v.whole())
}

// locks is a Locker that records the calls of Acquire.
type locks struct {
	lock.Locker
	acquires atomic.Int32 // number of calls
	waiting  atomic.Int32 // number of running calls with a positive Wait
	work     atomic.Value // Options.Work of the latest call, a string
}

func (l *locks) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	l.acquires.Add(1)
	l.work.Store(o.Work)
	if o.Wait > 0 {
		l.waiting.Add(1)
		defer l.waiting.Add(-1)
	}
	return l.Locker.Acquire(ctx, key, o)
}

// hold acquires the key of user u.
func (s *site) hold() (release func()) {
	s.t.Helper()
	lease, err := s.locks.Locker.Acquire(s.t.Context(), "u", lock.Options{})
	require.NoError(s.t, err)
	return func() { require.NoError(s.t, lease.Release(context.WithoutCancel(s.t.Context()))) }
}

// awaitWaiters waits until exactly n requests wait for the key.
func (s *site) awaitWaiters(n int32) {
	s.t.Helper()
	require.Eventually(s.t, func() bool { return s.locks.waiting.Load() == n }, patience, time.Millisecond, "%d waiting requests", n)
}

// smallBuffers limits the send buffers of the server's HTTP/1 connections.
func smallBuffers(server *httptest.Server) {
	server.Config.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		if tcp, ok := c.(*net.TCPConn); ok {
			_ = tcp.SetWriteBuffer(64 << 10)
		}
		return ctx
	}
}

// slowClient returns a client with small receive buffers.
func (s *site) slowClient() *http.Client {
	t := s.Client().Transport.(*http.Transport).Clone()
	t.HTTP2 = &http.HTTP2Config{MaxReceiveBufferPerStream: 64 << 10, MaxReceiveBufferPerConnection: 64 << 10}
	t.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		c, err := new(net.Dialer).DialContext(ctx, network, address)
		if err == nil {
			err = c.(*net.TCPConn).SetReadBuffer(64 << 10)
		}
		return c, err
	}
	s.t.Cleanup(t.CloseIdleConnections)
	return &http.Client{Transport: t}
}

// A call is one invocation of the handler. The test controls it step by step.
type call struct {
	s     *site
	w     http.ResponseWriter
	r     *http.Request
	steps chan func()
	ended chan struct{}
}

// runSteps is the default handler. It runs the steps that the test sends.
func (s *site) runSteps(w http.ResponseWriter, r *http.Request) {
	c := &call{s: s, w: w, r: r, steps: make(chan func()), ended: make(chan struct{})}
	defer close(c.ended)
	select {
	case s.calls <- c:
	case <-s.over:
		return
	}

	for {
		select {
		case step, ok := <-c.steps:
			if !ok {
				return
			}
			step()
		case <-s.over:
			return
		}
	}
}

// next waits for the next call of the handler.
func (s *site) next() *call {
	s.t.Helper()
	select {
	case c := <-s.calls:
		return c
	case <-time.After(patience):
		require.FailNow(s.t, "the handler was not called")
		return nil
	}
}

// begin starts step in the handler and does not wait for the result.
func (c *call) begin(step func(w http.ResponseWriter, r *http.Request)) (done <-chan struct{}) {
	c.s.t.Helper()
	finished := make(chan struct{})
	select {
	case c.steps <- func() { defer close(finished); step(c.w, c.r) }:
	case <-time.After(patience):
		require.FailNow(c.s.t, "the handler did not accept the next step")
	}
	return finished
}

// do runs step in the handler and waits until step returns.
func (c *call) do(step func(w http.ResponseWriter, r *http.Request)) {
	c.s.t.Helper()
	c.s.await(c.begin(step), "the handler's step")
}

// write makes the handler write and flush text.
func (c *call) write(text string) {
	c.s.t.Helper()
	c.do(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, text)
		_ = http.NewResponseController(w).Flush()
	})
}

// writeTokens makes the handler write 20 tokens, and returns the written text. If streams is true,
// each token is flushed.
func (c *call) writeTokens(streams bool) string {
	c.s.t.Helper()
	var all strings.Builder
	for i := range 20 {
		token := fmt.Sprintf("token %d\n", i)
		all.WriteString(token)
		if streams {
			c.write(token)
		} else {
			c.do(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, token) })
		}
	}
	return all.String()
}

// end makes the handler return.
func (c *call) end() {
	c.s.t.Helper()
	close(c.steps)
	c.s.await(c.ended, "the end of the handler")
}

func (s *site) await(event <-chan struct{}, what string) {
	s.t.Helper()
	select {
	case <-event:
	case <-time.After(patience):
		require.FailNow(s.t, "timed out waiting for "+what)
	}
}

// A visitor is a client's request in flight.
type visitor struct {
	s          *site
	disconnect context.CancelFunc
	done       chan struct{} // closed when resp or err is set
	resp       *http.Response
	err        error
}

func (s *site) send(r *http.Request) *visitor { return s.sendBy(s.Client(), r) }

func (s *site) sendBy(client *http.Client, r *http.Request) *visitor {
	ctx, cancel := context.WithCancel(r.Context())
	v := &visitor{s: s, disconnect: cancel, done: make(chan struct{})}
	go func() {
		defer close(v.done)
		v.resp, v.err = client.Do(r.WithContext(ctx))
	}()

	s.t.Cleanup(func() {
		cancel()
		<-v.done
		if v.resp != nil {
			_ = v.resp.Body.Close()
		}
	})
	return v
}

// limitWait disconnects v if its next step hangs. The limit does not cover the whole response,
// because the time to transfer megabytes depends on the machine.
func (v *visitor) limitWait() *time.Timer { return time.AfterFunc(3*patience, v.disconnect) }

// head waits for the status and the header.
func (v *visitor) head() *http.Response {
	v.s.t.Helper()
	defer v.limitWait().Stop()
	<-v.done
	require.NoError(v.s.t, v.err)
	return v.resp
}

func (v *visitor) role() string {
	v.s.t.Helper()
	return v.head().Header.Get(middleware.RoleHeader)
}

// reads checks that the next part of the body is text.
func (v *visitor) reads(text string) {
	v.s.t.Helper()
	defer v.limitWait().Stop()
	p := make([]byte, len(text))
	_, err := io.ReadFull(v.head().Body, p)
	require.NoError(v.s.t, err)
	require.Equal(v.s.t, text, string(p))
}

// rest reads the rest of the body.
func (v *visitor) rest() (string, error) {
	defer v.limitWait().Stop()
	<-v.done
	if v.err != nil {
		return "", v.err
	}
	text, err := io.ReadAll(v.resp.Body)
	return string(text), err
}

// whole reads the rest of the body and requires that no error occurs.
func (v *visitor) whole() string {
	v.s.t.Helper()
	text, err := v.rest()
	require.NoError(v.s.t, err)
	return text
}

// assertAborted checks that the response ends with an error.
func (v *visitor) assertAborted() {
	v.s.t.Helper()
	text, err := v.rest()
	assert.Error(v.s.t, err, "a clean end after %d bytes", len(text))
}

// assertFailed checks that the response is a complete denial with the reason failed.
func (v *visitor) assertFailed() {
	v.s.t.Helper()
	assert.Equal(v.s.t, http.StatusInternalServerError, v.head().StatusCode)
	assert.Contains(v.s.t, v.whole(), `"reason":"failed"`)
}

func readAll(all []*visitor) (texts []string) {
	for _, v := range all {
		v.s.t.Helper()
		texts = append(texts, v.whole())
	}
	return texts
}

// requireShared checks that all clients receive text, and that one client is the leader and the
// others are followers.
func requireShared(t *testing.T, all []*visitor, text string) {
	t.Helper()
	roles := make(map[string]int)
	for _, v := range all {
		require.Equal(t, text, v.whole())
		roles[v.role()]++
	}
	require.Equal(t, map[string]int{"leader": 1, "joined": len(all) - 1}, roles)
}
