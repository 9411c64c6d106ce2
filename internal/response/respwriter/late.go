package respwriter

import (
	"context"
	"errors"
	"net/http"
	"sync/atomic"

	"github.com/reqlock/reqlock/middleware/lock"
)

// LateError reports whether a response that starts now is the error of a handler that the guard
// has stopped. ctx is the handler's context. Without a Content-Length, the guard would have to
// abort that response. So the response is discarded, and the client gets the guard's denial.
// The same applies to a server error after a [Rejection].
func LateError(ctx context.Context, status int, header http.Header) bool {
	if status >= http.StatusInternalServerError && RejectionFrom(ctx).Err() != nil {
		return true
	}
	if status < http.StatusBadRequest || header.Get("Content-Length") != "" {
		return false
	}
	cause := context.Cause(ctx)
	return errors.Is(cause, lock.ErrLost) || errors.Is(cause, lock.ErrInterrupted) || errors.Is(cause, lock.ErrMaxHold)
}

// DiscardLateError makes w discard a [LateError] of the handler with the context ctx. Nested
// guards can share w, so call DiscardLateError with the result after the handler has returned.
func (w *Writer) DiscardLateError(ctx context.Context) (previous context.Context) {
	previous, w.handler, w.discarding = w.handler, ctx, false
	if ctx != nil {
		w.rejection = RejectionFrom(ctx)
	}
	return previous
}

// A Rejection records that a quota has rejected an outgoing call of a running handler. The handler
// is not stopped, because it can continue without the call. If it fails, the guard reports the
// rejection to the client. A Rejection is safe for concurrent use.
type Rejection struct {
	err       atomic.Pointer[error]
	continued atomic.Bool // whether the handler has written since the last call of Set
}

type rejectionKey struct{}

// WithRejection returns a context with a Rejection. Nested guards share one.
func WithRejection(ctx context.Context) context.Context {
	if RejectionFrom(ctx) != nil {
		return ctx
	}
	return context.WithValue(ctx, rejectionKey{}, new(Rejection))
}

// RejectionFrom returns the Rejection of ctx, or nil.
func RejectionFrom(ctx context.Context) *Rejection {
	r, _ := ctx.Value(rejectionKey{}).(*Rejection)
	return r
}

// Set records the reason for the rejection. r can be nil.
func (r *Rejection) Set(err error) {
	if r != nil {
		r.continued.Store(false)
		r.err.Store(&err)
	}
}

// Err returns the latest argument of Set, or nil. r can be nil.
func (r *Rejection) Err() error {
	if r == nil || r.err.Load() == nil {
		return nil
	}
	return *r.err.Load()
}

// Continued reports whether the handler has written to its client since the rejection.
func (r *Rejection) Continued() bool { return r.continued.Load() }
