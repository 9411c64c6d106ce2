package middleware

import (
	"context"
	"fmt"
	"maps"
	"net/http"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/modelapi"
	"github.com/reqlock/reqlock/internal/response/respwriter"
	"github.com/reqlock/reqlock/internal/response/transcript"
	"github.com/reqlock/reqlock/internal/stores/optional"
)

// runHandler calls the guarded handler and sets req.cause. A panic continues with its stack.
func (req *request) runHandler() outcome {
	encoding := req.client.Header()["Content-Encoding"]
	req.announce()
	req.cause = ErrRunFailed // unless the handler returns
	w, r := req.w, req.r.WithContext(req.handlerContext())
	r.Body = req.handlerBody()
	if req.claim != nil {
		w = req.claim.Writer(w)
	}
	if req.stream.logging() { // before the Recorder and the Sharer, so that all clients get the same IDs
		w = req.stream.log.Writer(w)
	}
	if req.spending != nil {
		w, r = req.spending.Begin(w, r)
	}
	req.preventCompression(r)
	req.handled.track(req.r, r)
	w, sent := respwriter.Track(w)
	if req.inner != nil {
		req.inner.header = w.Header()
	}
	defer req.notePanic(r.Context(), w, sent)
	ctx := r.Context()
	if own, ok := sent.(*respwriter.Writer); ok { // otherwise the adapter discards the error
		previous := own.DiscardLateError(ctx)
		defer own.DiscardLateError(previous)
	}
	defer req.reportRejectionInStream(ctx, w)
	req.next.ServeHTTP(w, r)

	req.cause = endCause(ctx, req.next, !sent.Written() && respwriter.RouterMayRespond(w))
	if err := respwriter.RejectionFrom(ctx).Err(); err != nil && ctx.Err() == nil && !sent.Written() {
		req.cause = ErrFailed // like a server error, the denial is not recorded
		return outcome{ran: true, denial: base.Ptr(req.denialAfterRejection(ctx, err)), encoding: encoding}
	}
	if err := rejectionToAbort(ctx); err != nil && sent.Status() == http.StatusOK && partial(w, req.r, sent) {
		req.cause = fmt.Errorf("%w: %w", ErrRunFailed, err) // as if the handler had aborted
		return outcome{ran: true, partial: true, denial: base.Ptr(req.denialFor(err))}
	}
	reason, hasReaders := reasonFor(req.cause), req.claim != nil || req.run != nil
	if reason != "" || (hasReaders && req.cause != nil) {
		req.keepWhole(w, sent)
	}
	if reason == "" || req.outerResponds() || req.whole {
		return outcome{ran: true, bypassed: req.scope.bypassed()}
	}
	return outcome{ran: true, partial: sent.Written(), denial: base.Ptr(newDenial(reason, 0, req.cause)), encoding: encoding}
}

// endResponse settles the quota, which can write the last bytes, and then finishes the log.
func (req *request) endResponse(out *outcome) {
	defer req.stream.finish(req.ctx, req.cause, out) // even if settle panics
	req.settle()
}

// announce sets the role header, and counts a handler that runs on the fallback.
func (req *request) announce() {
	switch {
	case req.outer != nil || !req.guard.mayJoin(req.r.Context()):
	case req.waited:
		req.guard.setRole(req.client, roleQueued)
	default:
		req.guard.setRole(req.client, roleLeader)
	}
	if lease, ok := req.lease.(*fallbackLease); ok {
		req.guard.fallback.countRun(req.ctx, req.r, lease)
	}
}

func (g *Guard) setRole(w http.ResponseWriter, role string) {
	if !g.noRole {
		w.Header().Set(RoleHeader, role)
	}
}

// endCause returns the cause for Claim.End and Spending.Settle after next has returned.
func endCause(ctx context.Context, next http.Handler, routerMayRespond bool) error {
	switch adapter, ok := next.(optional.Failer); {
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case unanswered(next) && ok && adapter.Failed():
		return ErrFailed
	case unanswered(next), routerMayRespond:
		return ErrNotShared
	}
	return nil
}

// unanswered reports whether next has left the response to outer middleware.
func unanswered(next http.Handler) bool {
	adapter, ok := next.(optional.Unanswerer)
	return ok && adapter.Unanswered()
}

// shareTap gives the features that read the response one Tap, through req.ctx.
func (req *request) shareTap() {
	if req.entry != nil || req.stream != nil || req.spending != nil || req.run != nil {
		req.ctx = modelapi.WithTap(req.ctx)
		if modelapi.IsModelAPI(req.r) {
			modelapi.TapFrom(req.ctx).ExpectModel()
		}
	}
}

// preventCompression removes Accept-Encoding from the handler's request if a feature reads the
// response. Outer middleware keeps the header and can still compress.
func (req *request) preventCompression(r *http.Request) {
	readsUsage := req.spending != nil && modelapi.TapFrom(req.ctx).InUse()
	hasReaders := req.claim != nil || req.stream.logging() || readsUsage
	if hasReaders && r.Header["Accept-Encoding"] != nil {
		r.Header = maps.Clone(r.Header)
		r.Header.Del("Accept-Encoding")
	}
}

// A handledRequest is the handler's copy of a request. Without a guard, outer middleware would see
// what the handler has added to it.
type handledRequest struct {
	r      *http.Request // nil if the handler has not run
	before http.Header   // r.Header before the handler ran; nil if r shares the original header
}

func (h *handledRequest) track(original, r *http.Request) {
	h.r = r
	if !sameHeader(original.Header, r.Header) {
		h.before = maps.Clone(r.Header)
	}
}

// copyTo passes the handler's changes to the original request, but not those of the guard. It must
// run after the Sharer has returned, because outer writers can read the original until then.
func (h *handledRequest) copyTo(original *http.Request) {
	r := h.r
	if r == nil {
		return
	}
	if original.Form == nil && r.Form != nil {
		original.Form = r.Form
	}
	if original.PostForm == nil && r.PostForm != nil {
		original.PostForm = r.PostForm
	}
	if original.MultipartForm != r.MultipartForm { // net/http removes only the files of its own request
		original.MultipartForm = r.MultipartForm
	}
	if original.Pattern != r.Pattern { // set by an inner ServeMux
		original.Pattern = r.Pattern
	}
	if h.before != nil {
		transcript.Diff(h.before, r.Header).Apply(original.Header)
	}
}
