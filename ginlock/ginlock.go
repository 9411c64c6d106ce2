package ginlock

import (
	"context"
	"fmt"
	"net/http"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/internal/response/respwriter"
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
			c.Writer, c.Request, next.c = writer, next.requestAfter(request), nil
		}()
		if outer, ok := request.Context().Value(handlersKey{c}).(*handlers); ok && outer.c != nil {
			outer.hasInner, next.shared = true, outer.shared
			defer outer.adoptResponse(next)
			if next.forwarded(outer) {
				outer.shared.status, c.Writer = writer.Status(), outer.shared
				defer outer.shared.endForward(c)
			}
		}
		if bypassed, catchAll := next.bypassed(); bypassed {
			next.setRequest(next.request)
			c.Next()
			served := c.Writer.Status() < http.StatusBadRequest || (catchAll && !c.IsAborted())
			if served && !next.hasInner {
				g.Serve(c.Writer, next.request, noRoute)
			}
			return
		}
		if !knownGin {
			c.Set(enteredKey, true)
			g.Serve(c.Writer, next.request, unknownGin)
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
	request    *http.Request // the request that the guard receives
	given      givenRequest
	client     client
	shared     *writer // writer of the innermost guard that reads the response, or nil
	stoppable  stoppableWriter
	late       lateResponse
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

	_ optional.LateResponder[*respwriter.LateSuccess] = (*handlers)(nil)
)

func (h *handlers) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h.setRequest(r)
	h.late.ctx = r.Context()
	if w == http.ResponseWriter(&h.client) { // The Guard has not wrapped the writer.
		own := h.client.ResponseWriter
		h.c.Writer = own
		if _, held := lock.From(r.Context()); held {
			h.stoppable = stoppableWriter{ResponseWriter: own, ctx: r.Context(), late: &h.late}
			h.c.Writer = &h.stoppable
		}
		h.c.Next()
		return
	}
	before := len(h.c.Errors)
	shared := &writer{ResponseWriter: w, client: &h.client, outer: h.shared, ctx: r.Context(), late: &h.late, status: h.client.Status(), size: -1}
	h.c.Writer, h.shared = shared, shared
	defer h.client.resume()
	h.c.Next()
	if shared.panicked {
		panic(http.ErrAbortHandler)
	}
	h.failed = len(h.c.Errors) > before && !shared.recovered
	h.unanswered = !shared.end(h.failed)
	h.written = shared.Written() && !shared.discarded
}

// Unanswered reports whether the handlers left the response to outer middleware.
func (h *handlers) Unanswered() bool { return h.unanswered }

// Failed reports whether the handlers added an error to the Context.
func (h *handlers) Failed() bool { return h.failed }

// LateSuccess returns the 2xx response that the handlers began after their context had ended, or nil.
func (h *handlers) LateSuccess() *respwriter.LateSuccess { return h.late.LateSuccess }

// adoptResponse uses the view of an inner guard whose handlers have run. That guard passes their
// status on after they have returned, so an early status or gin's default would look late.
func (h *handlers) adoptResponse(inner *handlers) {
	if inner.late.ctx != nil {
		h.late.LateSuccess = inner.late.LateSuccess
	}
}
