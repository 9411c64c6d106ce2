package respwriter

import (
	"context"
	"errors"
	"net/http"

	"github.com/reqlock/reqlock/middleware/lock"
)

// LateError reports whether a response that starts now is the error of a handler that the guard
// has stopped. ctx is the handler's context. Without a Content-Length, the guard would have to
// abort that response. So the response is discarded, and the client gets the guard's denial.
// The same applies to a server error after a [Rejection], unless ctx has ended.
func LateError(ctx context.Context, status int, header http.Header) bool {
	if status >= http.StatusInternalServerError && ctx.Err() == nil && RejectionFrom(ctx).Err() != nil {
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
	previous = w.handler
	w.handler = ctx
	w.discarding = false
	return previous
}
