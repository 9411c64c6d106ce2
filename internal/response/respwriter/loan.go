package respwriter

import (
	"context"
	"io"
	"net/http"
	"runtime"
	"strings"
	"sync"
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
	if s.awaited || (s.servesHTTP3 && r.ProtoMajor == 3) || (!hasServer && !s.continuesRouter) {
		return Loan{}
	}

	// Except under gin, one adapter can hold the middleware and the guard, and then continue the router's chain.
	outerRouter := router != "" && !s.callsRouter
	l := Loan{ctx: r.Context(), server: server, route: copyChiRoute(r.Context(), s.callsChi)}
	l.InRouter = s.continuesRouter || (outerRouter && !isGin)
	l.Unknown = l.InRouter || outerRouter || !s.buffers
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
	if finished := l.server.finished(); finished || !l.Unknown {
		return finished
	}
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

// Protect returns a writer that refuses each call after the Loan has ended. It returns w if an adapter
// or an outer guard does that, because the record of that guard still needs the calls.
func (l Loan) Protect(w http.ResponseWriter) http.ResponseWriter {
	if l.w == nil || isProtected(w) {
		return w
	}
	p := &protected{Passthrough: Passthrough{w}, loan: l, lastHeader: func() http.Header { return http.Header{} }}
	p.lastHeader = sync.OnceValue(p.Header().Clone)
	p.out.InheritProgress(w)
	return p.out.Wrap(w, p)
}

func isProtected(w http.ResponseWriter) bool {
	for depth := 0; w != nil && depth < maxDepth; depth++ {
		if own, ok := w.(*Writer); ok && is[*protected](own.hooks) {
			return true
		}
		w = unwrapOrField(w)
	}
	return false
}

// protected implements [Hooks].
type protected struct {
	Passthrough
	loan Loan
	out  Writer

	// lastHeader outlasts the Loan. After an empty header, a record would delete those of outer middleware.
	lastHeader func() http.Header
}

// do calls f, unless the Loan has ended. HTTP/2's writer panics if the Loan ends after that check.
func (p *protected) do(f func() error) (err error) {
	if err = http.ErrHandlerTimeout; p.loan.Ended() {
		return err
	}
	defer func() {
		if p.loan.Ended() {
			_ = recover()
		}
	}()
	return f()
}

func (p *protected) Header() (h http.Header) {
	if p.do(func() error { h = p.Passthrough.Header(); return nil }) != nil {
		return p.lastHeader()
	}
	return h
}

func (p *protected) WriteHeader(status int) {
	_ = p.do(func() error { p.Passthrough.WriteHeader(status); return nil })
}

func (p *protected) Write(b []byte) (n int, err error) {
	err = p.do(func() (err error) { n, err = p.Passthrough.Write(b); return err })
	return n, err
}

func (p *protected) FlushError() error                     { return p.do(p.Passthrough.FlushError) }
func (p *protected) WriteString(s string) (int, error)     { return p.Write([]byte(s)) }
func (p *protected) ReadFrom(src io.Reader) (int64, error) { return Copy(p, src) }
