package middleware

// If an HTTP/2 stream is reset before the header of its response, Firefox sends the request again, up to
// ten times. The guard cannot replace such a response as it does on HTTP/1, and a flush would show a
// success that may not have happened. So the guard only reports the abort.

import (
	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/response/respwriter"
)

var http2Abort = degrade.Problem{
	Feature: degrade.Guard, Cause: "http2_abort",
	Message: "a response was aborted over HTTP/2 before its header was sent, so Firefox can run the handler up to ten times: " +
		"let browsers and proxies reach the pod over HTTP/1.1 (GODEBUG=http2server=0), or use WithReplay and send an Idempotency-Key",
}

// firefoxWouldRepeat reports whether an abort would make the client run the handler again. Call it
// before the abort, which cancels the request's context like a disconnect.
func (req *request) firefoxWouldRepeat() bool {
	if req.r.ProtoMajor != 2 || !fromFirefox(req.r) || clientLeft(req.r.Context()) {
		return false
	}

	headerUnsent := req.progress != nil && respwriter.HTTP2HoldsHeader(req.progress)
	return headerUnsent && !req.recognizesRepeat()
}
