package stacks_test

import (
	"bytes"
	"cmp"
	"context"
	"html/template"
	"io"
	"net/http"
	"slices"
	"time"

	"github.com/gin-contrib/gzip"
	gintimeout "github.com/gin-contrib/timeout"
	"github.com/gin-gonic/gin"
	"github.com/gin-gonic/gin/render"
	"github.com/go-chi/chi/v5"
	chimw "github.com/go-chi/chi/v5/middleware"
	"github.com/klauspost/compress/gzhttp"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// This file has the handlers, the guards and the stacks of TestShortResponses.

// A shortHandler writes a few bytes, and never flushes.
type shortHandler struct {
	name    string
	status  int // 0 if the handler sets none
	hasBody bool
	gin     gin.HandlerFunc
	http    http.HandlerFunc // nil if only gin has this handler
}

// isEmptyOK reports whether the handler sets the status 200 or none, and writes no body.
func (h *shortHandler) isEmptyOK() bool { return h.status <= http.StatusOK && !h.hasBody }

var receipt = template.Must(template.New("").Parse("<!doctype html><p>Order {{.}} is paid."))

var writesJSON = &shortHandler{"JSON", 201, true,
	func(c *gin.Context) { c.JSON(201, gin.H{"paid": true}) },
	func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(201)
		_, _ = io.WriteString(w, `{"paid":true}`)
	},
}

var shortHandlers = []*shortHandler{
	writesJSON,
	{"template", 200, true,
		func(c *gin.Context) { c.Render(200, render.HTML{Template: receipt, Data: 7}) },
		func(w http.ResponseWriter, _ *http.Request) { _ = receipt.Execute(w, 7) }},
	{"redirect", 303, false,
		func(c *gin.Context) { c.Redirect(303, "/receipt") },
		func(w http.ResponseWriter, r *http.Request) { http.Redirect(w, r, "/receipt", http.StatusSeeOther) }},
	{"empty 200", 200, false,
		func(c *gin.Context) { c.Status(200) },
		func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(200) }},
	{"204", 204, false,
		func(c *gin.Context) { c.Status(204) },
		func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(204) }},
	{"error status", 402, true,
		func(c *gin.Context) { c.AbortWithStatusJSON(402, "declined") },
		func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "declined", http.StatusPaymentRequired) }},
	{"c.Error", 0, false, func(c *gin.Context) { _ = c.Error(errDeclined) }, nil},
	{"nothing", 0, false, func(*gin.Context) {}, func(http.ResponseWriter, *http.Request) {}},
}

type newGuard func(lock.Locker) (*middleware.Guard, error)

// A shortGuard is one guard, or several from outer to inner.
type shortGuard struct {
	name     string
	layers   []newGuard
	plain    bool // whether the guard leaves gin's writer in place
	joins    bool // whether a guard has join
	records  bool // whether a guard has replay
	webhook  bool
	keyed    bool // whether a guard recognizes a repeat
	follower bool // whether the client follows an equal request
}

var shortGuards = []*shortGuard{
	{name: "plain", layers: []newGuard{lockOn("a")}, plain: true},
	{name: "WithDetach", layers: []newGuard{lockOn("a", middleware.WithDetach(timeout))}},
	{name: "WithMaxHold", layers: []newGuard{lockOn("a", middleware.WithMaxHold(timeout))}},
	{name: "WithInterrupt", layers: []newGuard{lockOn("a", middleware.WithInterrupt(timeout))}},
	{name: "leader", layers: []newGuard{newJoining}, joins: true},
	{name: "follower", layers: []newGuard{newJoining}, joins: true, follower: true},
	{name: "WithUnkeyed", layers: []newGuard{newReplaying}, records: true},
	{name: "replay", layers: []newGuard{newReplaying}, keyed: true, records: true},
	{name: "Chat", layers: []newGuard{newChat}, joins: true, records: true},
	{name: "Payments", layers: []newGuard{newPayments}, keyed: true, records: true},
	{name: "Webhook", layers: []newGuard{newWebhook}, keyed: true, records: true, webhook: true},
	{name: "two keys", layers: []newGuard{lockOn("a", middleware.WithDetach(timeout)), lockOn("b")}},
	{name: "one key twice", layers: []newGuard{lockOn("a", middleware.WithDetach(timeout)), lockOn("a", middleware.WithMaxHold(timeout))}},
	{name: "lock in leader", layers: []newGuard{newJoining, lockOn("b")}, joins: true},
	{name: "lock in Webhook", layers: []newGuard{newWebhook, lockOn("b")}, keyed: true, records: true, webhook: true},
	{name: "Webhook in leader", layers: []newGuard{newJoining, newWebhook}, joins: true, keyed: true, records: true, webhook: true},
	{name: "follower of Webhook", layers: []newGuard{newJoining, newWebhook}, joins: true, keyed: true, records: true, webhook: true, follower: true},
	{name: "Webhook on the fallback", layers: []newGuard{newWebhookInOutage}, keyed: true, records: true, webhook: true},
}

func lockOn(key string, opts ...middleware.Option) newGuard {
	return func(l lock.Locker) (*middleware.Guard, error) {
		return middleware.NewGuard(l, keyfuncs.Const(key), append(opts, ignoreEvents)...)
	}
}

func newJoining(l lock.Locker) (*middleware.Guard, error) {
	return lockOn("a", middleware.WithJoin(join.New(nil)))(l)
}

func newReplaying(l lock.Locker) (*middleware.Guard, error) {
	return lockOn("a", middleware.WithReplay(replay.New(nil, time.Hour, replay.WithUnkeyed(time.Minute))))(l)
}

func newChat(l lock.Locker) (*middleware.Guard, error) {
	return preset.Chat(l, preset.ChatConfig{User: user, Session: user}, ignoreEvents)
}

func newPayments(l lock.Locker) (*middleware.Guard, error) {
	return preset.Payments(l, preset.PaymentsConfig{User: user, Resource: user}, ignoreEvents)
}

var shopEvents = preset.WebhookConfig{Source: "shop", EventID: user, Verify: func(*http.Request, []byte) error { return nil }}

func newWebhook(l lock.Locker) (*middleware.Guard, error) {
	return preset.Webhook(l, shopEvents, ignoreEvents)
}

func newWebhookInOutage(l lock.Locker) (*middleware.Guard, error) {
	return preset.Webhook(unavailable{memlock.New()}, shopEvents, middleware.WithFallback(l), middleware.WithOutageWait(0), ignoreEvents)
}

type unavailable struct{ *memlock.Locker }

func (unavailable) Acquire(context.Context, string, lock.Options) (lock.Lease, error) {
	return nil, lock.ErrUnavailable
}

type httpChain []func(http.Handler) http.Handler

// A shortStack is the middleware outside and inside the guards, for either gin or net/http.
type shortStack struct {
	name               string
	ginOuter, ginInner gin.HandlersChain
	outer, inner       httpChain
	buffers            bool // whether outer middleware holds the status back
}

var (
	ginGzip         = gzip.Gzip(gzip.BestSpeed)
	ginGzipIfLong   = gzip.Gzip(gzip.BestSpeed, gzip.WithMinLength(1024))
	ginRecovery     = gin.RecoveryWithWriter(nil)
	ginTimeout      = &shortStack{name: "gin timeout", ginOuter: gin.HandlersChain{ginRecovery, gintimeout.New(gintimeout.WithTimeout(timeout)), renderErrors}, buffers: true}
	ginMinLength    = &shortStack{name: "gin gzip if long", ginOuter: gin.HandlersChain{ginRecovery, ginGzipIfLong, renderErrors}, buffers: true}
	ginInnerGzip    = &shortStack{name: "gin inner gzip", ginOuter: gin.HandlersChain{ginRecovery}, ginInner: gin.HandlersChain{ginGzip, renderErrors}}
	httpInnerGzip   = &shortStack{name: "inner gzip", outer: httpChain{recoverer}, inner: httpChain{sitetest.GzipIfAccepted}}
	hidesConnection = &shortStack{name: "TimeoutHandler", outer: httpChain{recoverer, timeoutHandler}}
)

var shortStacks = []*shortStack{
	{name: "gin", ginOuter: gin.HandlersChain{ginRecovery, renderErrors}},
	{name: "gin gzip", ginOuter: gin.HandlersChain{ginGzip, ginRecovery, ginlock.QuietAborts(), renderErrors}},
	ginMinLength, ginInnerGzip, ginTimeout,
	{name: "no middleware"},
	{name: "chi", outer: httpChain{recoverer, chimw.Timeout(timeout), chimw.Compress(1)}},
	{name: "gzhttp", outer: httpChain{recoverer, func(h http.Handler) http.Handler { return gzhttp.GzipHandler(h) }}, buffers: true},
	{name: "no Flush", outer: httpChain{recoverer, hideFlush}},
	{name: "buffer", outer: httpChain{recoverer, bufferResponse}, buffers: true},
	httpInnerGzip, hidesConnection,
}

func (s *shortStack) isGin() bool { return s.ginOuter != nil }

func (s *shortStack) compressesInside() bool { return s == ginInnerGzip || s == httpInnerGzip }

// route returns the stack around the guards and h. run must call write to let h respond.
func (s *shortStack) route(guards []*middleware.Guard, h *shortHandler, run func(r *http.Request, write func())) http.Handler {
	if s.isGin() {
		router := gin.New()
		router.Use(s.ginOuter...)
		for _, g := range guards {
			router.Use(ginlock.Wrap(g))
		}
		router.Use(s.ginInner...)
		router.POST("/", func(c *gin.Context) { run(c.Request, func() { h.gin(c) }) })
		return router
	}

	chain := slices.Clone(s.outer)
	for _, g := range guards {
		chain = append(chain, httplock.Wrap(g))
	}
	chain = append(chain, s.inner...)
	return chi.Chain(chain...).HandlerFunc(func(w http.ResponseWriter, r *http.Request) { run(r, func() { h.http(w, r) }) })
}

func renderErrors(c *gin.Context) {
	c.Next()
	if len(c.Errors) > 0 && !c.Writer.Written() {
		c.JSON(http.StatusInternalServerError, "failed")
	}
}

// A silentEntry keeps chi's Recoverer from printing each panic.
type silentEntry struct{ chimw.LogEntry }

func (silentEntry) Panic(any, []byte) {}

func recoverer(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		chimw.Recoverer(next).ServeHTTP(w, chimw.WithLogEntry(r, silentEntry{}))
	})
}

func timeoutHandler(next http.Handler) http.Handler { return http.TimeoutHandler(next, timeout, "") }

// hideFlush wraps the writer as a simple logger does.
func hideFlush(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		next.ServeHTTP(struct{ http.ResponseWriter }{w}, r)
	})
}

type bufferedWriter struct {
	http.ResponseWriter
	status int
	body   bytes.Buffer
}

func (w *bufferedWriter) WriteHeader(status int)      { w.status = status }
func (w *bufferedWriter) Write(p []byte) (int, error) { return w.body.Write(p) }

// bufferResponse holds the whole response back and adds a header, as a cache does.
func bufferResponse(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		buffered := &bufferedWriter{ResponseWriter: w}
		next.ServeHTTP(buffered, r)

		w.Header().Set("X-Cache", "miss")
		w.WriteHeader(cmp.Or(buffered.status, http.StatusOK))
		_, _ = buffered.body.WriteTo(w)
	})
}
