package stacks_test

import (
	"bufio"
	"cmp"
	"context"
	"crypto/rand"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	chimw "github.com/go-chi/chi/v5/middleware"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/internal/e2e/fakemodel"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/quota"
)

// A deployment is a running scenario.
type deployment struct {
	scenario
	t      *testing.T
	key    string   // name of the chat and the user; unique, because scenarios share one Redis
	a, b   *chatPod // the same pod if the stores are in memory
	model  *model
	events guardtest.Events

	active       atomic.Int64 // number of requests inside the pods
	firstRequest atomic.Pointer[context.Context]
}

type chatPod struct {
	backend
	guard  *middleware.Guard
	url    string
	client *http.Client
}

// newerMessage is the query of a request that only interrupts, and does not call the model.
const newerMessage = "newer"

func (s scenario) deploy(t *testing.T, shared servers) *deployment {
	d := &deployment{scenario: s, t: t, key: rand.Text()}
	d.model = &model{format: s.format, truncate: s.ending == truncated, proceed: make(chan struct{})}
	chat := s.handler.start(t, d.model)
	h := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.RawQuery == newerMessage {
			if reservation, ok := quota.From(r.Context()); ok && s.handler == withTransport {
				_ = reservation.Cancel(r.Context())
			}
			w.WriteHeader(http.StatusNoContent)
			return
		}
		if proxyRemovesEncoding.applies(s) {
			r = r.Clone(r.Context())
			r.Header.Del("Accept-Encoding")
		}
		chat.ServeHTTP(w, r)
	})

	d.a = d.startPod(shared, h)
	if d.b = d.a; d.a.shared {
		d.b = d.startPod(shared, h)
	}
	// After a failure, a handler without clients would block the shutdown.
	t.Cleanup(func() { d.stop() })
	return d
}

func (d *deployment) startPod(shared servers, h http.Handler) *chatPod {
	p := &chatPod{backend: d.locker.open(d.t, shared)}
	p.name, p.stores, p.transport = d.key, cmp.Or(p.stores, p.locks), d.handler == withTransport

	options := []middleware.Option{middleware.WithObserver(d.events.Observe), middleware.WithWait(timeout)}
	if d.mount == onRouter || d.mount == forwarding { // The resume route must not be guarded.
		options = append(options, middleware.WithSkip(func(r *http.Request) bool { return r.Method == http.MethodGet }))
	}
	for _, f := range d.features {
		if !d.constructor.has(f) {
			option, err := f.option(p.backend)
			require.NoError(d.t, err)
			options = append(options, option)
		}
	}
	var err error
	p.guard, err = d.constructor.newGuard(p.backend, options)
	require.NoError(d.t, err)

	routes := chatRoutes{guards: []*middleware.Guard{p.guard}, handler: h, mount: d.mount, compress: d.stack.gzip}
	routes.beforeForward = func(r *http.Request) {
		if forwardRemovesEncoding.applies(d.scenario) {
			r.Header.Del("Accept-Encoding")
		}
	}
	if d.mount == nested {
		inner, err := middleware.NewGuard(p.locks, keyfuncs.Join(keyfuncs.Const("inner"), chatID), options[:2]...)
		require.NoError(d.t, err)
		routes.guards = append(routes.guards, p.guard, inner)
	}

	router := d.stack.router(routes)
	p.url, p.client = startServer(d.t, d.protocol, d.stack.nginx, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		d.firstRequest.CompareAndSwap(nil, new(r.Context()))
		d.active.Add(1)
		defer d.active.Add(-1)
		router.ServeHTTP(w, r)
	}))
	return p
}

func (d *deployment) awaitIdle() {
	require.Eventually(d.t, func() bool { return d.active.Load() == 0 }, timeout, time.Millisecond, "a request is still running")
}

// stop calls the stop handler of the first pod and returns its response body.
func (d *deployment) stop() string {
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
	r.Header.Set(userHeader, d.key)
	r.SetPathValue("id", d.key)
	d.a.guard.Stop(w, r)
	return w.Body.String()
}

// drop disconnects the first client, and waits until its request is cancelled in the pod.
func (d *deployment) drop(first *client) {
	_ = first.resp.Body.Close()
	require.Eventually(d.t, func() bool { return (*d.firstRequest.Load()).Err() != nil }, timeout, time.Millisecond)
}

// post sends the scenario's message, always with the same Idempotency-Key.
func (d *deployment) post(p *chatPod) *client {
	return d.send(p, http.MethodPost, "", d.format.Request, http.Header{"Idempotency-Key": {"message-1"}, "Content-Type": {"application/json"}})
}

func (d *deployment) send(p *chatPod, method, query, body string, header http.Header) *client {
	r, err := http.NewRequestWithContext(d.t.Context(), method, p.url+"/chats/"+d.key+query, strings.NewReader(body))
	require.NoError(d.t, err)
	r.Header = header
	r.Header.Set(userHeader, d.key)
	resp, err := p.client.Do(r)
	require.NoError(d.t, err)
	d.t.Cleanup(func() { _ = resp.Body.Close() })
	require.Equal(d.t, d.protocol == http2, resp.ProtoMajor == 2)
	return &client{t: d.t, head: d.format.Head, resp: resp, lines: bufio.NewReader(resp.Body)}
}

// An answer is what one client has decoded.
type answer struct {
	Status     int
	Reason     middleware.Reason // reason of a denial
	Events     string            // stream without IDs and without the guard's error event
	ErrorEvent bool
	Aborted    bool
}

// A client reads one response. Its transport accepts and decodes gzip.
type client struct {
	t      *testing.T
	head   string // events that the model sends before it pauses
	resp   *http.Response
	lines  *bufio.Reader
	events string
	ids    []string
	err    error
}

func (c *client) readLine() {
	var line string
	line, c.err = c.lines.ReadString('\n')
	require.False(c.t, os.IsTimeout(c.err), "the response stalled after %q", c.events)
	if id, ok := strings.CutPrefix(line, "id:"); ok {
		c.ids = append(c.ids, strings.TrimSpace(id))
	} else {
		c.events += line
	}
}

func (c *client) awaitHead() *client {
	for c.err == nil && len(c.events) < len(c.head) {
		c.readLine()
	}
	return c
}

func (c *client) finish() answer {
	for c.err == nil {
		c.readLine()
	}
	a := answer{Status: c.resp.StatusCode, Events: c.events, Aborted: c.err != io.EOF}
	if a.Status != http.StatusOK {
		a.Events, a.Reason = "", middleware.Reason(gjson.Get(c.events, "error.code").Str)
	} else if rest, ok := strings.CutPrefix(c.events, c.head); ok && strings.Contains(rest, `"error"`) {
		a.Events, a.ErrorEvent = c.head, true
	}
	return a
}

// An ending is what happens after the clients have read the head of the answer.
type ending string

const (
	complete  ending = "complete"
	truncated ending = "truncated" // The model ends its response early.
	stopped   ending = "stopped"   // A stop button or a newer message interrupts the answer.
	dropped   ending = "dropped"   // The first client disconnects.
)

var endings = []ending{complete, truncated, stopped, dropped}

// mustAbort reports whether only an abort can show a truncation, because f has no end marker.
func mustAbort(f *fakemodel.Format) bool { return f == fakemodel.Custom }

// A model pauses its first run after the head, until proceed is closed. Later runs send the
// whole answer.
type model struct {
	format   *fakemodel.Format
	truncate bool
	proceed  chan struct{}
	runs     atomic.Int64
}

// begin sends the head. When ready is closed, the handler must call finish.
func (m *model) begin(w http.ResponseWriter, r *http.Request) (ready <-chan struct{}, finish func()) {
	request, _ := io.ReadAll(r.Body)
	first, proceed := m.runs.Add(1) == 1, m.proceed
	if !first {
		proceed = make(chan struct{})
		close(proceed)
	}

	w.Header().Set("Content-Type", m.format.ContentType)
	w.Header().Set("X-Accel-Buffering", "no")
	_, _ = io.WriteString(w, m.format.Head)
	w.(http.Flusher).Flush()
	return proceed, func() {
		if !first || !m.truncate {
			_, _ = io.WriteString(w, m.format.Tail(string(request)))
		} else if mustAbort(m.format) {
			panic(http.ErrAbortHandler)
		}
	}
}

func (m *model) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	ready, finish := m.begin(w, r)
	select {
	case <-ready:
		finish()
	case <-r.Context().Done():
	}
}

// serveGinStream ignores the context, so only c.Stream can end a stopped answer.
func (m *model) serveGinStream(w http.ResponseWriter, r *http.Request) {
	ready, finish := m.begin(w, r)
	deadline := time.Now().Add(2 * timeout)
	r.Context().Value(ginContextKey{}).(*gin.Context).Stream(func(io.Writer) bool {
		select {
		case <-ready:
			finish()
			return false
		case <-time.After(20 * time.Millisecond):
			return time.Now().Before(deadline)
		}
	})
}

// A chatHandler is one way to pass the model's answer to the guard.
type chatHandler struct {
	name  string
	start func(*testing.T, *model) http.Handler
}

var chatHandlers = []*chatHandler{
	{"direct", func(_ *testing.T, m *model) http.Handler { return m }},
	ginStream,
	withTransport,
	{"proxy", func(t *testing.T, m *model) http.Handler { return startProxy(t, m) }},
	{"proxy-to-gzip", func(t *testing.T, m *model) http.Handler {
		return startProxy(t, chimw.Compress(1, m.format.ContentType)(m))
	}},
}

var ginStream = &chatHandler{"c.Stream", func(_ *testing.T, m *model) http.Handler { return http.HandlerFunc(m.serveGinStream) }}

// withTransport is charged for its call of the model, and not for the response to its client.
var withTransport = &chatHandler{"quota.Transport", func(t *testing.T, m *model) http.Handler {
	proxy := startProxy(t, m)
	proxy.Transport = quota.Transport(proxy.Transport)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r = r.Clone(r.Context())
		r.URL.Path = modelPaths[m.format]
		proxy.ServeHTTP(w, r)
	})
}}

// modelPaths has the formats that a provider sends.
var modelPaths = map[*fakemodel.Format]string{
	fakemodel.Chat: "/v1/chat/completions", fakemodel.Responses: "/v1/responses", fakemodel.Anthropic: "/v1/messages",
	fakemodel.Gemini: "/v1beta/models/gemini:streamGenerateContent", fakemodel.Ollama: "/api/chat",
}

func startProxy(t *testing.T, upstream http.Handler) *httputil.ReverseProxy {
	srv := httptest.NewServer(upstream)
	t.Cleanup(srv.Close)
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: srv.Listener.Addr().String()})
	proxy.Transport, proxy.ErrorLog = srv.Client().Transport, discardLog
	return proxy
}
