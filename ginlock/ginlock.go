package ginlock

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"reflect"
	"strconv"
	"sync"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/request/ginctx"
	"github.com/reqlock/reqlock/internal/request/reqbody"
	"github.com/reqlock/reqlock/internal/stores/optional"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
)

// New returns middleware with a new [middleware.Guard]. It panics if [middleware.NewGuard]
// returns an error.
func New(l lock.Locker, key keyfuncs.Func, opts ...middleware.Option) gin.HandlerFunc {
	g, err := middleware.NewGuard(l, key, opts...)
	if err != nil {
		panic(fmt.Errorf("ginlock: New: %w", err))
	}
	return Wrap(g)
}

// Wrap returns middleware for an existing Guard, for example one that a stop route also
// uses. It panics if g is nil.
//
// The later handlers run inside the call, on gin's goroutine. None of them runs for a
// rejected request.
func Wrap(g *middleware.Guard) gin.HandlerFunc {
	if g == nil {
		panic("ginlock: Wrap: the Guard is nil")
	}
	return func(c *gin.Context) {
		defer hideHeadersOnAbort(c)
		writer, request := c.Writer, c.Request
		chain, index, last := position(c)
		next := &handlers{c: c, chain: chain, index: index}
		next.request = newRequest(context.WithValue(request.Context(), handlersKey{c}, next), c)
		defer func() {
			c.Writer, c.Request, next.c = writer, request, nil
			request.MultipartForm = next.request.MultipartForm // so that net/http removes its files
		}()
		if outer, ok := request.Context().Value(handlersKey{c}).(*handlers); ok && outer.c != nil {
			outer.hasInner, next.shared = true, outer.shared
			if next.forwarded(outer) {
				outer.shared.status, c.Writer = writer.Status(), outer.shared
				defer outer.shared.endForward(c)
			}
		}
		if bypassed, catchAll := next.bypassed(); bypassed {
			c.Request = next.request
			c.Next()
			if !next.hasInner && (c.Writer.Status() < http.StatusBadRequest || catchAll && !c.IsAborted()) {
				g.Serve(c.Writer, next.request, noRoute)
			}
			return
		}
		if last {
			g.Serve(c.Writer, next.request, guardLast)
		}

		next.client.ResponseWriter = c.Writer
		if !g.Serve(&next.client, next.request, next) {
			c.Abort()
		}
		if next.written {
			next.client.WriteHeaderNow() // A response without a body is not committed yet.
		}
	}
}

// Resume returns [middleware.Guard.Resume] as a gin handler. The route needs the same
// authentication and parameters as the guarded one. Resume panics if g is nil.
func Resume(g *middleware.Guard) gin.HandlerFunc {
	if g == nil {
		panic("ginlock: Resume: the Guard is nil")
	}
	return func(c *gin.Context) {
		defer hideHeadersOnAbort(c)
		g.Resume(c.Writer, Request(c))
	}
}

// Stop returns [middleware.Guard.Stop] as a gin handler. The route needs the same authentication
// and parameters as the guarded one, and must not be behind a guard. Stop panics if g is nil.
func Stop(g *middleware.Guard) gin.HandlerFunc {
	if g == nil {
		panic("ginlock: Stop: the Guard is nil")
	}
	return func(c *gin.Context) {
		c.Status(http.StatusOK) // NoRoute starts with 404.
		g.Stop(c.Writer, Request(c))
	}
}

// handlers runs the rest of gin's chain as an http.Handler.
type handlers struct {
	c          *gin.Context // nil after the guard has returned, because gin reuses it
	chain      uintptr      // with index, the position of the guard
	index      int
	request    *http.Request
	client     client
	shared     *writer // writer of the innermost guard that reads the response, or nil
	stoppable  stoppableWriter
	hasInner   bool // whether the request has reached another guard
	unanswered bool
	failed     bool
	written    bool
}

// handlersKey is the context key of the innermost guard's handlers. gin's own values do not
// survive router.HandleContext.
type handlersKey struct{ c *gin.Context }

var (
	_ optional.Unanswerer = (*handlers)(nil)
	_ optional.Failer     = (*handlers)(nil)
)

func (h *handlers) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h.c.Request = r
	if w == http.ResponseWriter(&h.client) { // The Guard has not wrapped the writer.
		own := h.client.ResponseWriter
		h.c.Writer = own
		if _, held := lock.From(r.Context()); held {
			h.stoppable = stoppableWriter{own, r.Context()}
			h.c.Writer = &h.stoppable
		}
		h.c.Next()
		return
	}
	before := len(h.c.Errors)
	shared := &writer{ResponseWriter: w, client: &h.client, outer: h.shared, ctx: r.Context(), status: h.client.Status(), size: -1}
	h.c.Writer, h.shared = shared, shared
	defer h.client.resume()
	h.c.Next()
	if shared.panicked {
		panic(http.ErrAbortHandler)
	}
	h.failed = len(h.c.Errors) > before
	h.unanswered = !shared.end(h.failed)
	h.written = shared.Written() && !shared.discarded
}

// Unanswered reports whether the handlers left the response to outer middleware.
func (h *handlers) Unanswered() bool { return h.unanswered }

// Failed reports whether the handlers added an error to the Context.
func (h *handlers) Failed() bool { return h.failed }

// position returns the chain that c runs, and the index of the running handler. gin has no API for
// them, so this file reads private fields. If gin renames one, every request is guarded.
func position(c *gin.Context) (chain uintptr, index int, last bool) {
	v := reflect.ValueOf(c).Elem()
	if handlers, i := v.FieldByName("handlers"), v.FieldByName("index"); handlers.IsValid() && i.CanInt() {
		return handlers.Pointer(), int(i.Int()), handlers.Len() > 0 && int(i.Int()) == handlers.Len()-1
	}
	return 0, 0, false
}

// bypassed reports whether the request matches no route and the guard comes from router.Use. Such
// a request must get 404 and not 400. catchAll is true if NoRoute or NoMethod has handlers.
func (h *handlers) bypassed() (bypassed, catchAll bool) {
	if h.c.FullPath() != "" {
		return false, false
	}
	if engine := reflect.Indirect(reflect.ValueOf(h.c).Elem().FieldByName("engine")); engine.IsValid() {
		for allField, ownField := range map[string]string{"allNoRoute": "noRoute", "allNoMethod": "noMethod"} {
			if all, own := engine.FieldByName(allField), engine.FieldByName(ownField); all.IsValid() && own.IsValid() && all.Pointer() == h.chain {
				return h.index < all.Len()-own.Len(), own.Len() > 0
			}
		}
	}
	return false, false
}

// A warning is a handler that only makes the guard report a problem.
type warning struct{ cause, message string }

var (
	_ optional.Bypasser = warning{}

	noRoute = warning{"no_route", "a request that matches no route was served without the guard of router.Use: " +
		"call router.NoRoute(guard, handler) or NoMethod, or put the guard on a group if that handler needs none"}
	guardLast = warning{"guard_last", "no handler follows the guard, so it protects nothing: put the guard before the handler"}
)

func (warning) ServeHTTP(http.ResponseWriter, *http.Request) {}

func (w warning) Bypass(problems *degrade.Reporter) {
	problems.ReportInBackground(degrade.Problem{Feature: degrade.Guard, Cause: w.cause, Message: w.message}, nil)
}

// forwarded reports whether router.HandleContext has restarted the chain inside the outer guard,
// and has replaced a writer that the outer guard needs. A compressor that has started again keeps
// the response, because it would corrupt any other one.
func (h *handlers) forwarded(outer *handlers) bool {
	restarted := h.chain != outer.chain || h.index <= outer.index
	compressed := h.c.Request.Header["Accept-Encoding"] != nil && h.c.Writer.Header()["Content-Encoding"] != nil
	return restarted && outer.shared != nil && !compressed
}

// endForward must be deferred. It passes the header through all guards, because HandleContext
// commits it next. It also notes a panic, which a restarted gin.Recovery would hide from them.
func (w *writer) endForward(c *gin.Context) {
	p := recover()
	for ; w != nil; w = w.outer {
		w.panicked = w.panicked || p != nil
		w.end(w.panicked || len(c.Errors) > 0)
		w.client.mu.Lock()
		w.client.paused = true
	}
	if p != nil {
		panic(p)
	}
}

// A client is the writer that the guard receives. With WithJoin, another goroutine writes to it.
// That goroutine must pause while HandleContext uses gin's writer.
type client struct {
	gin.ResponseWriter
	mu     sync.Mutex // held during a call or a pause
	paused bool
}

func (w *client) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w *client) Header() http.Header {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.ResponseWriter.Header()
}

func (w *client) Write(p []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.ResponseWriter.Write(p)
}

func (w *client) Flush() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ResponseWriter.Flush()
}

func (w *client) resume() {
	if w.paused {
		w.paused = false
		w.mu.Unlock()
	}
}

func init() { ginctx.RequestKey = gin.ContextRequestKey }

// Request returns the copy of c.Request that key functions receive. The copy has gin's
// parameters as path values, and the values for [Value] in its context. Its Pattern is gin's
// route, unless an outer router has set one. Use Request to derive a key outside the guard,
// for example to stop a chat before deleting it:
//
//	key, err := keyOf(ginlock.Request(c))
//	stopped, err := guard.Interrupt(c, key)
//
// If a key function reads the body, only the copy keeps the whole body. The copy stays valid
// after gin has reused c.
func Request(c *gin.Context) *http.Request { return newRequest(c.Request.Context(), c) }

func newRequest(ctx context.Context, c *gin.Context) *http.Request {
	ctx = context.WithValue(ctx, ginctx.ValuesKey{}, c.Copy()) // The type of c.Keys depends on gin's version.
	if cached, ok := c.Get(gin.BodyBytesKey); ok {             // set by ShouldBindBodyWith
		body, _ := cached.([]byte)
		ctx = reqbody.WithCached(ctx, body)
	}
	var r *http.Request
	if p := c.Request.Pattern; p == "" || p == c.FullPath() {
		r = c.Request.WithContext(ctx)
		r.Pattern = c.FullPath()
	} else {
		// A shallow copy would share its path values with the outer router's request.
		// The Pattern stays, because it can be part of a key.
		r = c.Request.Clone(context.WithValue(ctx, ginctx.RouteKey{}, c.FullPath()))
	}
	for _, p := range c.Params {
		if r.PathValue(p.Key) != p.Value { // An outer guard may have set the value.
			r.SetPathValue(p.Key, p.Value)
		}
	}
	return r
}

// Value returns a key function for the value that an earlier handler stored with
// c.Set(name, …), such as the authenticated user. It accepts strings, integers and types with
// a String method. Other types are [keyfuncs.ErrMalformed]. An absent value, nil and "" are
// [keyfuncs.ErrMissing], which often means that the guard runs before that handler. If the
// value is a secret, wrap the function in [keyfuncs.Hash].
//
// If the request does not come from this package, the function fails, and a Guard responds
// with 500. Value panics if the name is empty.
func Value(name string) keyfuncs.Func {
	if name == "" {
		panic("ginlock: Value: the name is empty")
	}
	return func(r *http.Request) (string, error) {
		values, ok := r.Context().Value(ginctx.ValuesKey{}).(*gin.Context)
		if !ok {
			return "", fmt.Errorf("ginlock: value %q: %w", name, errNotGin)
		}
		value, _ := values.Get(name)
		text, ok := keyText(value)
		switch {
		case !ok:
			return "", &keyfuncs.Error{Source: "gin value", Name: name, Err: keyfuncs.ErrMalformed, Detail: "its type makes no key"}
		case text == "":
			return "", &keyfuncs.Error{Source: "gin value", Name: name, Err: keyfuncs.ErrMissing}
		}
		return text, nil
	}
}

var errNotGin = errors.New("the request does not come from ginlock")

// keyText converts v to a key, and reports whether its type is supported. nil becomes "".
func keyText(v any) (text string, ok bool) {
	rv := reflect.ValueOf(v)
	if v == nil || rv.Kind() == reflect.Pointer && rv.IsNil() {
		return "", true
	}
	if s, ok := v.(fmt.Stringer); ok {
		return s.String(), true
	}
	switch {
	case rv.Kind() == reflect.String:
		return rv.String(), true
	case rv.CanInt():
		return strconv.FormatInt(rv.Int(), 10), true
	case rv.CanUint():
		return strconv.FormatUint(rv.Uint(), 10), true
	}
	return "", false
}
