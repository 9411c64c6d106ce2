package middleware

// If a reused HTTP/1 connection closes before the first byte of a response, browsers and proxies take
// the connection for a stale one, and repeat the request. A short response is still in a buffer when
// the guard aborts it. So the guard sends the header first, and the client gets a status and a read error.

import (
	"cmp"
	"context"
	"net/http"

	"github.com/reqlock/reqlock/internal/response/respwriter"
)

// mustPreventRepeat reports whether the header must precede an abort.
func (req *request) mustPreventRepeat() bool {
	// After any other cancellation, the client has left, or timeout middleware can be writing to it.
	cause := context.Cause(req.r.Context())
	ownsResponse := cause == nil || reasonFor(cause) != ""
	if req.r.ProtoMajor != 1 || !ownsResponse || respwriter.HidesConnection(req.client) {
		return false
	}

	return !req.recognizesRepeat() && !req.mayFakeSuccess
}

// recognizesRepeat reports whether any guard of the request identifies it by an Idempotency-Key or an
// event ID. A repeat is then safe, and a webhook's sender must repeat.
func (req *request) recognizesRepeat() bool {
	outermost := cmp.Or(outermostScope(req.r.Context()), req.scope)
	return req.entry.keyed() || outermost.has(anyKeyed)
}

// noteKeyed makes an Idempotency-Key or an event ID visible to the other guards of the request.
func (req *request) noteKeyed() {
	if req.entry.keyed() {
		cmp.Or(outermostScope(req.r.Context()), req.scope).flags.Or(anyKeyed)
	}
}

// mayBeDefaultOK reports whether the response is a 200 that the handler may not have written. w is the
// handler's writer, and outerEncoding is the Content-Encoding from before the handler ran.
func mayBeDefaultOK(w http.ResponseWriter, sent respwriter.Progress, outerEncoding []string) bool {
	encoded := outerEncoding == nil && w.Header()["Content-Encoding"] != nil
	return respwriter.MayBeDefaultOK(sent, encoded)
}

// followsDefaultOK is like mayBeDefaultOK for a follower, which cannot tell who wrote an empty 200.
func followsDefaultOK(sent *respwriter.Writer) bool {
	emptyOK := sent.Status() == http.StatusOK && sent.Size() == 0
	return emptyOK || respwriter.MayBeDefaultOK(sent, false)
}
