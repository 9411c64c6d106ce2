package middleware

import (
	"context"
	"errors"
	"io"
	"math"
	"net/http"
	"reflect"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/request/reqbody"
	"github.com/reqlock/reqlock/internal/response/detach"
	"github.com/reqlock/reqlock/internal/response/respwriter"
	"github.com/reqlock/reqlock/middleware/lock"
)

// detached is a request's context that, after begin, outlives a client disconnect for a
// limited time. Any other cancellation takes effect immediately.
type detached struct {
	context.Context
	cancel context.CancelCauseFunc
	parent context.Context
	limit  time.Duration
	disarm func() bool

	mu    sync.Mutex
	w     http.ResponseWriter // set while the handler runs
	timer detach.Timer
}

// detachLimit returns the time for which the handler may continue without clients.
func (req *request) detachLimit() (limit time.Duration) {
	if req.entry != nil {
		limit = req.entry.detach
	}
	if req.stream != nil {
		limit = max(limit, req.guard.resumer.Detach())
	}
	return limit
}

// detach replaces req.ctx if the handler may outlive its client. For a leader, the Sharer does it.
func (req *request) detach() {
	limit := req.detachLimit()
	// Under an outer lease, a detached handler would not be cancelled when that lease is lost.
	if limit == 0 || req.run != nil || req.outer != nil {
		return
	}
	d := &detached{parent: req.ctx, limit: limit}
	d.Context, d.cancel = context.WithCancelCause(context.WithoutCancel(d.parent))
	d.disarm = context.AfterFunc(d.parent, d.parentDone)
	req.ctx, req.detached = d, d
}

// or returns d, or ctx if d is nil.
func (d *detached) or(ctx context.Context) context.Context {
	if d == nil {
		return ctx
	}
	return d
}

func (d *detached) parentDone() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.w == nil || !clientLeft(d.parent) {
		d.cancel(context.Cause(d.parent))
		return
	}
	d.timer.Start(&d.mu, d.limit, func() {
		d.cancel(detach.ErrExpired)
		respwriter.FailWrites(d.w)
	})
}

// surviveDisconnect lets the handler continue without its client from now on, because
// a retry or a resumed client will collect the response.
func (req *request) surviveDisconnect() {
	if req.run != nil {
		req.run.Recorded()
	} else if req.detached != nil {
		req.detached.begin(req.client)
	}
}

func (d *detached) begin(w http.ResponseWriter) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if cause := context.Cause(d.parent); cause != nil { // parentDone may not have run yet.
		d.cancel(cause)
		return
	}
	d.w = w
}

// extend makes the readers of a resumable stream count as clients.
func (d *detached) extend(lastRead func() time.Time) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.timer.LastRead = lastRead
}

// end cancels the context. The writer is not used after end returns. d may be nil.
func (d *detached) end() {
	if d == nil {
		return
	}
	d.disarm()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.w = nil
	d.timer.Stop()
	d.cancel(nil)
}

// stallInterval is the time between two checks of a handler that must stop.
const stallInterval = 250 * time.Millisecond

// A body of this type must keep it, because ParseForm limits all other bodies to 10 MB.
var maxBytesReaderType = reflect.TypeOf(http.MaxBytesReader(nil, nil, 0))

// A stallWatch unblocks a handler that must stop but waits for its client. Cancelling a
// context does not interrupt a read or a write, so a stalled client could keep the key.
//
// The watch does not simply set deadlines when the context ends. That would also break the
// connection of a handler that is only slow, and its client would not get the denial.
type stallWatch struct {
	guard   *Guard
	w       http.ResponseWriter
	r       *http.Request
	writer  *respwriter.Writer // nil if writes are not watched
	body    watchedBody
	started time.Time
	ctx     context.Context // context of the handler

	mu          sync.Mutex
	timer       *time.Timer
	disarm      func() bool // nil until arm has registered with ctx
	wasBlocked  bool        // result of the previous check
	readsFailed bool
	stopped     bool
}

// watchStalls wraps req.w and req.body and sets req.stalls, if the handler can stall.
func (req *request) watchStalls() {
	g := req.guard
	watchReads := req.r.ContentLength != 0 && !reqbody.InMemory(req.body)
	watchWrites := g.maxHold > 0 || g.grace > 0
	if !watchReads && !watchWrites {
		return
	}
	s := &stallWatch{guard: g, w: req.w, r: req.r, started: time.Now(), ctx: req.ctx}
	if watchReads {
		s.body.ReadCloser, req.body = req.body, &s.body
		s.body.unread.Store(true)
		if reflect.TypeOf(s.body.ReadCloser) == maxBytesReaderType {
			req.body = http.MaxBytesReader(nil, req.body, math.MaxInt64)
		}
	}
	if watchWrites {
		req.w, s.writer = respwriter.Monitor(req.w)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.timer, req.stalls = time.AfterFunc(armDelay, s.arm), s
}

// armDelay postpones context.AfterFunc, which allocates more than a timer. Most
// handlers have read their body or returned by then.
const armDelay = 20 * time.Millisecond

func (s *stallWatch) arm() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.stopped && (s.writer != nil || s.body.unread.Load()) {
		s.disarm = context.AfterFunc(s.ctx, s.start)
	}
}

func (s *stallWatch) start() {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.stopped:
	case reasonFor(context.Cause(s.ctx)) != "":
		s.timer = time.AfterFunc(0, s.check)
	case s.guard.maxHold > 0: // A client can cancel the context and still keep its connection open.
		s.timer = time.AfterFunc(s.guard.maxHold-time.Since(s.started), s.check)
	}
}

// check fails the handler's I/O if the handler is blocked for the second time in a row.
func (s *stallWatch) check() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stopped {
		return
	}
	writing := s.writer != nil && s.writer.Writing()
	blocked := writing || s.body.reading.Load()
	if blocked && s.wasBlocked {
		// A write can also wait for the upload, because net/http first discards the body.
		if s.body.unread.Load() {
			s.readsFailed = true
			s.warnUnless(respwriter.FailReads(s.w))
		}
		if writing {
			s.warnUnless(respwriter.FailWrites(s.w))
		}
	}
	s.wasBlocked = blocked
	s.timer.Reset(stallInterval)
}

func (s *stallWatch) warnUnless(reached bool) {
	if !reached {
		defer func() { _ = recover() }() // An observer's panic on this goroutine would end the process.
		s.guard.warnUnreachable(s.r)
	}
}

// stop ends the watch. s may be nil.
func (s *stallWatch) stop() {
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stopped = true
	s.timer.Stop()
	if s.disarm != nil {
		s.disarm()
	}
	if s.r.ProtoMajor == 1 && (s.readsFailed || s.body.unread.Load() && reasonFor(context.Cause(s.ctx)) != "") {
		// Otherwise net/http waits for the rest of the body before it sends the denial.
		s.w.Header().Set("Connection", "close")
	}
}

// A watchedBody records whether the handler is waiting for the request body.
type watchedBody struct {
	io.ReadCloser
	reading atomic.Bool
	unread  atomic.Bool // true until the end of the body
}

func (b *watchedBody) Read(p []byte) (int, error) {
	// net/http closes an HTTP/1 body when the response starts. httputil.ReverseProxy can read
	// once more after that, and any error except EOF would end the upstream's stream.
	if !b.unread.Load() {
		return 0, io.EOF
	}
	b.reading.Store(true)
	defer b.reading.Store(false)
	n, err := b.ReadCloser.Read(p)
	if err == io.EOF {
		b.unread.Store(false)
	}
	return n, err
}

// Close counts as reading, because net/http discards the rest of the body.
func (b *watchedBody) Close() error {
	b.reading.Store(true)
	defer b.reading.Store(false)
	return b.ReadCloser.Close()
}

// partial reports whether a response has started and its body may be incomplete.
func partial(w http.ResponseWriter, r *http.Request, p respwriter.Progress) bool {
	if !p.Written() || r.Method == http.MethodHead || hijacked(w, p) {
		return false
	}
	if p.Status() == http.StatusNoContent || p.Status() == http.StatusNotModified {
		return false
	}
	declared, err := strconv.Atoi(respwriter.SentLength(w, p))
	return err != nil || declared != p.Size()
}

func hijacked(w http.ResponseWriter, p respwriter.Progress) bool {
	if own, ok := p.(*respwriter.Writer); ok && own.Hijacked() {
		return true
	}
	// gin's writer does not record a hijack, but net/http reports one on an empty write.
	_, err := w.Write(nil)
	return errors.Is(err, http.ErrHijacked)
}

// A handlerPanic describes a handler that has not returned.
type handlerPanic struct {
	partial bool // whether endAfterPanic must break the connection
	// Cause of the handler's context, if the handler reacted with http.ErrAbortHandler, as
	// httputil.ReverseProxy does. Metrics do not count that as a panic.
	cancelled error
}

// notePanic must be deferred. It sets req.panicked and lets the panic continue. ctx and w
// belong to the handler.
func (req *request) notePanic(ctx context.Context, w http.ResponseWriter, sent respwriter.Progress) {
	if req.cause != ErrRunFailed {
		return
	}
	req.panicked.partial = !inShared(req.ctx) && partial(w, req.r, sent)
	if ctx.Err() == nil {
		return
	}
	if p := recover(); p != nil {
		if p == http.ErrAbortHandler {
			req.panicked.cancelled = context.Cause(ctx)
		}
		panic(p)
	}
}

// endAfterPanic replaces respond after a panic. It must run after the key has been released.
func (req *request) endAfterPanic() {
	if req.outerResponds() {
		return
	}
	if req.panicked.partial {
		defer req.guard.breakConnection(req.client, req.r) // even if the observer panics
	}
	if cause := req.panicked.cancelled; cause != nil && reasonFor(cause) != "" {
		req.observe(req.r.Context(), lock.Denied{Key: req.key, Reason: string(reasonFor(cause)), Wait: req.elapsed(), Err: cause})
	}
}

// outerResponds reports whether an outer guard with the same key has stopped the handler.
func (req *request) outerResponds() bool {
	return req.outer != nil && reasonFor(context.Cause(req.r.Context())) != ""
}

// abort ends a partial response so that the client sees an error. It does not return.
func (g *Guard) abort(w http.ResponseWriter, r *http.Request) {
	g.breakConnection(w, r)
	panic(http.ErrAbortHandler)
}

// breakConnection prevents outer middleware that recovers from a panic, as gin's does, from
// ending a partial response normally.
func (g *Guard) breakConnection(w http.ResponseWriter, r *http.Request) {
	var reached bool
	if inShared(r.Context()) { // The Sharer is still writing, and resets the connection itself.
		reached = respwriter.FailWrites(w)
	} else {
		reached = respwriter.Abort(w, r)
	}
	if !reached {
		g.warnUnreachable(r)
	}
}

// abortUnsent ends a response that the client has not received completely. A disconnected
// client is routine and causes no panic.
func (g *Guard) abortUnsent(w http.ResponseWriter, r *http.Request) {
	if !clientLeft(r.Context()) || !respwriter.FailWrites(w) {
		g.abort(w, r)
	}
}

var connectionHidden = degrade.Problem{
	Feature: degrade.Guard, Cause: "connection_hidden",
	Message: "outer middleware hides the client's connection, so a partial " +
		"response can look complete and a stalled client can keep its key: add an Unwrap method to that " +
		"middleware's ResponseWriter, or move the middleware inside the guard",
}

// warnUnreachable reports connectionHidden, unless r has no connection, as in a unit test.
func (g *Guard) warnUnreachable(r *http.Request) {
	if r.Context().Value(http.ServerContextKey) != nil {
		g.problems.Report(r.Context(), connectionHidden, nil)
	}
}
