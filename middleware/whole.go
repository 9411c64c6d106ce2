package middleware

import (
	"errors"
	"net/http"

	"github.com/reqlock/reqlock/internal/response/respwriter"
	"github.com/reqlock/reqlock/internal/stores/optional"
	"github.com/reqlock/reqlock/middleware/lock"
)

// isWhole reports whether the response is complete, although the handler's context had ended with
// req.cause before the handler returned. The result applies to the client, the followers and the
// record. w is the handler's writer.
func (req *request) isWhole(w http.ResponseWriter, sent respwriter.Progress) bool {
	late := lateSuccess(req.next, sent)
	isWebhook := req.guard.preset.Webhook

	// If a cancelled handler returns without a response, a router inside the guard can send an
	// empty 200. Recording that 200 would lose the event. Only an adapter such as ginlock can report
	// that the handler itself has set the status.
	_, isAdapter := req.next.(optional.LateResponder[*respwriter.LateSuccess])
	if isWebhook && !isAdapter {
		mayBeRouterDefault := late.Status() == http.StatusOK && sent.Size() == 0
		if mayBeRouterDefault {
			return false
		}
	}

	if sent.Written() && !mayBeTruncated(w, req.r, sent) {
		return true
	}

	// After a Stop or an interrupt, a handler often returns a part of its work.
	if !late.InOnePiece() || errors.Is(req.cause, lock.ErrInterrupted) || unanswered(req.next) {
		return false
	}
	return isWebhook || late.Status() == http.StatusNoContent || late.IsJSONDocument(w.Header())
}

// deliverWhole sends a response that isWhole has accepted to the client and the followers.
func (req *request) deliverWhole(w http.ResponseWriter, sent respwriter.Progress) {
	if !sent.Written() { // gin has only noted the status.
		w.WriteHeader(lateSuccess(req.next, sent).Status())
	}
	if run, ok := req.run.(optional.FinishableRun); ok {
		run.Finished()
	}
}

// lateSuccess returns nil unless the handler has begun a 2xx response after its context had ended.
func lateSuccess(next http.Handler, sent respwriter.Progress) *respwriter.LateSuccess {
	if adapter, ok := next.(optional.LateResponder[*respwriter.LateSuccess]); ok {
		return adapter.LateSuccess()
	}
	if own, ok := sent.(*respwriter.Writer); ok {
		return own.LateSuccess()
	}
	return nil
}
