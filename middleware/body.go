package middleware

import (
	"context"
	"errors"
	"io"
	"net/http"

	"github.com/reqlock/reqlock/internal/degrade"
	"github.com/reqlock/reqlock/internal/reqbody"
)

// installBody puts req.body into req.r for a function that may read and replace it.
// The caller must pass the result to restoreBody, because net/http inspects the Body
// of its own request to decide whether it can reuse the connection.
func (req *request) installBody() (original io.ReadCloser) {
	original, req.r.Body = req.r.Body, req.body
	return original
}

func (req *request) restoreBody(original io.ReadCloser) { req.body, req.r.Body = req.r.Body, original }

func (req *request) peekBody(limit int64) ([]byte, error) {
	defer req.restoreBody(req.installBody())
	return reqbody.Peek(req.r, limit)
}

// view returns a copy of the request for a callback. If the body is buffered, the
// callback can read it independently of the handler.
func (req *request) view(ctx context.Context) *http.Request {
	r := req.r.WithContext(ctx)
	r.Body = reqbody.Reopen(req.body)
	return r
}

var bodyConsumed = degrade.Problem{
	Feature: degrade.Guard, Cause: "body_consumed",
	Message: "outer middleware has read the request body, so the guard cannot compare requests: " +
		"put the guard before that middleware, or make that middleware restore r.Body and r.ContentLength",
}

// wholeBody returns the body for comparison. An unavailable body is an error only
// if the request has an Idempotency-Key.
func (req *request) wholeBody(keyed bool) (body []byte, whole bool, err error) {
	g, r := req.guard, req.r
	if !keyed && r.ContentLength < 0 && req.body == r.Body && !reqbody.Received(r) {
		return nil, false, nil // the handler may want to respond while the body arrives
	}
	body, err = req.peekBody(g.maxBody)
	consumed := errors.Is(err, reqbody.ErrConsumed)
	if consumed {
		g.problems.Report(r.Context(), bodyConsumed, nil)
	}
	switch {
	case err == nil || !keyed:
		return body, err == nil, nil
	case consumed:
		return nil, false, deny(BodyConsumed, "", errors.New("middleware: "+bodyConsumed.Message))
	case is[*http.MaxBytesError](err):
		return nil, false, denyInput(err, KeyFailed)
	default:
		return nil, false, deny(NoKey, "body: malformed: it is incomplete", err)
	}
}

// maxReadAhead is the size of the largest body that is read before a request waits.
const maxReadAhead = 64 << 10

// needsReadAhead reports whether the body should be read before the request waits.
// On HTTP/1, net/http detects a disconnect only after the body has been read. Large
// bodies, streams and bodies that wait for "100 Continue" are left to the handler.
func (req *request) needsReadAhead() bool {
	r := req.r
	return r.ProtoMajor == 1 && r.ContentLength > 0 && r.ContentLength <= maxReadAhead &&
		r.Header["Expect"] == nil && !reqbody.InMemory(req.body)
}
