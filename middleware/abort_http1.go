package middleware

// If a reused HTTP/1 connection closes before the first byte of a response, browsers and proxies take
// the connection for a stale one, and repeat the request. A short response is still in a buffer when
// the guard aborts it, and a flush would show a success that may not have happened. So the guard
// replaces that response with a denial.

import (
	"cmp"
	"errors"
	"net/http"

	"github.com/reqlock/reqlock/internal/response/respwriter"
	"github.com/reqlock/reqlock/middleware/lock"
)

// mayReplace reports whether a denial may replace the response, provided that no byte has left the server.
func (req *request) mayReplace() bool {
	if req.r.ProtoMajor != 1 || cancelledFromOutside(req.r.Context()) || respwriter.HidesConnection(req.client) {
		return false
	}

	return !req.recognizesRepeat()
}

// replaceUnsent sends a denial instead of a response of which no byte has left the server, and reports
// whether it did. The handler may have done its work, so the denial must not invite a retry, as 503 does.
func (req *request) replaceUnsent(cause error) bool {
	d := newDenial(Failed, 0, cause)
	if errors.Is(cause, lock.ErrInterrupted) { // Some clients repeat a PUT after 500, and undo the newer request.
		d = newDenial(Interrupted, 0, cause)
	}
	d.Header = http.Header{"X-Should-Retry": {"false"}}

	return respwriter.ReplaceUnsent(req.client, req.r, d.Status, func(w http.ResponseWriter) {
		d.setHeaders(w.Header())
		req.guard.deny(w, req.view(req.r.Context()), d)
	})
}

// recognizesRepeat reports whether any guard of the request identifies it by an Idempotency-Key or an
// event ID. A repeat is then safe, and a webhook's sender must repeat.
func (req *request) recognizesRepeat() bool {
	outermost := cmp.Or(outermostScope(req.r.Context()), req.scope)
	return req.entry.keyed() || outermost.has(anyKeyed)
}

// noteKeyed makes an Idempotency-Key or an event ID visible to the other guards of the request.
func (req *request) noteKeyed() {
	if !req.entry.keyed() {
		return
	}

	outermost := cmp.Or(outermostScope(req.r.Context()), req.scope)
	outermost.flags.Or(anyKeyed)
}
