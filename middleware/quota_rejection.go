package middleware

import (
	"context"
	"maps"
	"net/http"

	"github.com/reqlock/reqlock/internal/modelapi"
	"github.com/reqlock/reqlock/internal/response/respwriter"
)

// This file reports to the client and the observer that a quota has rejected one of the handler's model
// calls. In each function, ctx is the handler's context.

// denialAfterRejection returns the denial for the rejection err. After a charged call, the denial
// forbids a retry, because the retry would repeat that call and the tools that the handler has run.
func (req *request) denialAfterRejection(ctx context.Context, err error) Denial {
	d := req.denialFor(err)
	if !respwriter.RejectionFrom(ctx).HasCharges() {
		return d
	}

	header := make(http.Header)
	maps.Copy(header, d.Header)
	header.Set("X-Should-Retry", "false")
	d.Header = header
	if d.RetryAfter > 0 {
		d.RetryAfter = finalRetryAfter
	}
	return d
}

// reportRejectionInStream adds an error event to a stream that has ended early, after a quota
// rejected one of the handler's model calls. It also sets req.rejected. w is the handler's writer.
func (req *request) reportRejectionInStream(ctx context.Context, w http.ResponseWriter) {
	rejection := respwriter.RejectionFrom(ctx)
	req.rejected.err = rejection.TakeErr()
	if rejection.Err() == nil || ctx.Err() != nil {
		return
	}

	tap := modelapi.TapFrom(ctx)
	stream := tap.Peek()
	finished := stream.Answered // the answer had ended before the rejection
	if rejection.Continued() {
		finished = stream.Complete && !tap.InEvent()
	}

	if !finished && tap.Format().AcceptsEvents() {
		if tap.InEvent() { // for example, the text of a late http.Error
			_, _ = w.Write([]byte("\n\n")) // An error means that the client is gone.
		}
		req.guard.writeErrorEvent(w, req.view(req.r.Context()), tap.Format(), req.denialAfterRejection(ctx, rejection.Err()))
		rejection.Set(nil) // an outer guard must not repeat the event
		req.rejected.inStream = true
	}
}

// A rejectedCall is a rejection that was still unhandled at the end of the handler.
type rejectedCall struct {
	err      error // nil if there is none, or if an inner guard has taken it
	inStream bool  // whether the guard has added an error event for it
}

// failedByQuota reports whether a rejected call has ended the response, and no other Denied event
// follows. A panic with another value than http.ErrAbortHandler is a bug, and still counts as one.
func (req *request) failedByQuota(out *outcome) bool {
	if req.rejected.err == nil || out.denial != nil {
		return false
	}
	if req.handlerDidNotReturn() {
		return req.panicked.deliberate && req.panicked.cause == nil // A cancelled handler has another reason to abort.
	}
	return req.rejected.inStream
}

// rejectionToAbort returns the rejection after which a stream has ended early, if that stream cannot
// carry an error event. An example is a stream of JSON lines. Otherwise it returns nil.
func rejectionToAbort(ctx context.Context) error {
	rejection := respwriter.RejectionFrom(ctx)
	if rejection.Err() == nil || ctx.Err() != nil || rejection.SentEvent() {
		return nil
	}
	if tap := modelapi.TapFrom(ctx); !tap.ReadsStream() || tap.Format().AcceptsEvents() || tap.Peek().Answered {
		return nil
	}
	return rejection.Err()
}
