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
	if !req.entry.keyed() {
		return
	}

	ctx := req.r.Context()
	outermost := cmp.Or(outermostScope(ctx), req.scope)
	outermost.flags.Or(anyKeyed)

	isWebhook := req.guard.preset.PerKey
	if shared := sharedScope(ctx); shared != nil && isWebhook {
		shared.guard.sharesWebhooks.Store(true)
	}
}

// maxEmptyEncoding is the size of a gzip stream without content. Other encodings need fewer bytes.
const maxEmptyEncoding = 23

// mayBeDefaultOK reports whether the response is a 200 without content. Inner routers, buffers and
// compressors write such a response for a handler that wrote nothing, even during a panic. An abort must
// not show it. outerEncoding is the Content-Encoding from before the handler ran.
func mayBeDefaultOK(w http.ResponseWriter, sent respwriter.Progress, outerEncoding []string) bool {
	encodedInside := outerEncoding == nil && respwriter.Encoded(w, sent)
	mayBeEmpty := sent.Size() == 0 || (encodedInside && sent.Size() <= maxEmptyEncoding)
	return sent.Status() == http.StatusOK && mayBeEmpty
}
