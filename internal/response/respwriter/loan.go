package respwriter

import (
	"context"
	"net/http"
	"runtime"
	"strings"
)

// A Loan is a request's use of pooled objects: the server's buffers, and the state of its router. Timeout
// middleware runs the guard on a second goroutine, and can end the Loan at any moment, even while the guard
// reads a record or releases its key. Those objects then serve another user.
//
// The zero value lasts until the guard returns, as on the server's own goroutine.
type Loan struct {
	// Unknown means that the guard does not know the middleware, or what it lends to the handler.
	Unknown bool

	// InRouter means that the handler uses a router's pooled Context, from which nothing can cut it
	// off. It must therefore not outlive the request's context.
	InRouter bool

	ctx    context.Context     // the request's; nil for the zero value
	w      http.ResponseWriter // nil if the middleware protects all of its methods
	server serverWriterRef     // the writer behind w when the Loan began
	route  *chiRoute           // nil unless chi can reuse its routing context

	// endsAtDisconnect is true if the middleware certainly returns at a disconnect, and the server cannot show that.
	endsAtDisconnect bool
}

// Borrow returns the Loan of a guard that has received w and r on the caller's goroutine.
func Borrow(w http.ResponseWriter, r *http.Request) Loan {
	if adapter, ok := w.(interface{ Loan() Loan }); ok {
		return adapter.Loan()
	}
	if r.Context().Done() == nil || onServerGoroutine() {
		return Loan{}
	}

	// A unit test and AWS Lambda have no server. Middleware can hide either sign of net/http.
	server, router := findServerWriter(w)
	hasServer := servedByNetHTTP(r) || server.ofNetHTTP() || r.ProtoMajor == 3
	isGin := strings.HasPrefix(router, ginModule)
	if !hasServer && !isGin {
		return Loan{}
	}
	s := readStack()
	onHTTP3Goroutine := s.servesHTTP3 && r.ProtoMajor == 3
	calledDirectly := !hasServer && !s.continuesRouter
	if s.awaited || onHTTP3Goroutine || calledDirectly {
		return Loan{}
	}

	// Except under gin, one adapter can hold the middleware and the guard, and then continue the router's chain.
	outerRouter := router != "" && !s.callsRouter
	l := Loan{ctx: r.Context(), server: server, route: copyChiRoute(r.Context(), s)}
	l.InRouter = s.continuesRouter || (outerRouter && !isGin)
	l.Unknown = l.InRouter || outerRouter || !s.buffers
	l.endsAtDisconnect = s.buffers && r.ProtoMajor == 3
	if l.Unknown || !InTimeoutHandler(w) { // go-zero passes a late flush on.
		l.w = w
	}
	return l
}

// CanEnd reports whether middleware can finish the response while the guard still runs.
func (l *Loan) CanEnd() bool { return l.ctx != nil }

// Ended reports whether the middleware has returned. A router can then have pointed its pooled writer
// at another response. Ended is never true behind middleware that waits for its goroutine.
func (l *Loan) Ended() bool {
	if l.w == nil || l.ctx.Err() == nil {
		return false
	}
	if l.server.finished() || (l.endsAtDisconnect && l.ctx.Err() == context.Canceled) {
		return true
	}
	return l.Unknown && l.writerReused()
}

// writerReused reports whether a pooled writer no longer leads to this request's response.
func (l *Loan) writerReused() bool {
	current, _ := findServerWriter(l.w)
	return !current.Equal(l.server.Value)
}

// ExitIfEnded ends the goroutine instead of returning to a router that can serve another request. gin
// would run that request's next handler, even before its authentication has finished.
func (l *Loan) ExitIfEnded() {
	if l.InRouter && l.Ended() {
		runtime.Goexit()
	}
}
