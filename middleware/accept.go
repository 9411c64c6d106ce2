package middleware

import (
	"net/http"

	"github.com/reqlock/reqlock/internal/base"
)

// Some clients, such as resty, copy Content-Type to Accept only when they retry. The fingerprint
// cannot ignore that header, because the records of all releases include it. Instead, the guard
// compares a request in both forms before it rejects the request as Reused.

// isReused reports whether a Recorder has found the record of a different request.
func isReused(err error) bool {
	denied, ok := base.As[*DeniedError](err)
	return ok && denied.Reason == Reused
}

// identifyWithOtherAccept gives the request the work and the entry of its other form; see
// withOtherAccept. If it returns false, nothing has changed.
func (req *request) identifyWithOtherAccept() bool {
	if req.entry.idempotencyKey == "" {
		return false
	}
	other := withOtherAccept(req.r)
	if other == nil {
		return false
	}

	original := req.r
	req.r = other
	defer func() { req.r = original }()
	defer req.buffers.DropCopies()

	body, err := req.peekBody(req.guard.bodies.MaxBody())
	if err != nil {
		return false
	}
	plan := Plan{Records: true, Key: req.entry.idempotencyKey, Detach: req.entry.detach}
	return req.identify(body, plan) == nil
}

// withOtherAccept returns a copy of r in which an Accept that repeats the Content-Type is added or
// removed. It returns nil if r has no Content-Type, or any other Accept.
func withOtherAccept(r *http.Request) *http.Request {
	contentType := r.Header.Get("Content-Type")
	accept := r.Header["Accept"]
	repeats := len(accept) == 1 && accept[0] == contentType
	if contentType == "" || (len(accept) > 0 && !repeats) {
		return nil
	}

	other := r.Clone(r.Context())
	if repeats {
		other.Header.Del("Accept")
	} else {
		other.Header.Set("Accept", contentType)
	}
	return other
}
