package middleware

import (
	"maps"
	"net/http"
	"strconv"
	"time"
)

// A Denial describes the response to a rejected request, or to a request whose handler was
// stopped before it wrote anything.
type Denial struct {
	Reason Reason
	Status int // the HTTP status for Reason

	// RetryAfter is the time until the client should retry. With status 409, 429 or 503, it
	// is 1 to 59 seconds, or 60 seconds if a retry will not help. Otherwise it is 0.
	RetryAfter time.Duration

	// Detail is the message for the client. It never contains an internal error, a key or
	// an address.
	Detail string

	// Header holds additional response headers. It may be nil.
	Header http.Header

	// Err is the cause, or nil. Use it only for logs, because it can contain keys and hosts.
	Err error

	// Scope is the name of the quota scope whose limit is exceeded, or empty.
	Scope string
}

// newDenial returns the denial for reason. It ignores after if the status has no Retry-After.
func newDenial(reason Reason, after time.Duration, err error) Denial {
	d := Denial{Reason: reason, Status: reason.status(), Detail: reason.detail(), Err: err}
	switch d.Status {
	case http.StatusConflict, http.StatusTooManyRequests, http.StatusServiceUnavailable:
		d.RetryAfter = min(max(after, minRetryAfter), maxRetryAfter)
		if reason.final() {
			d.RetryAfter = finalRetryAfter
		}
	}
	return d
}

// setHeaders makes h ready for d's response.
func (d Denial) setHeaders(h http.Header) {
	// Remove what a stopped handler has set for its own body. See also contentEncoding.
	for _, name := range [...]string{
		"Accept-Ranges", "Content-Disposition", "Content-Language", "Content-Length", "Content-Location",
		"Content-Range", "Etag", "Expires", "Last-Modified", "Trailer",
	} {
		h.Del(name)
	}
	h.Set("Cache-Control", "no-store")
	maps.Copy(h, d.Header)
	if d.RetryAfter > 0 {
		h.Set("Retry-After", strconv.FormatInt(roundUp(d.RetryAfter, time.Second), 10))
		h.Set("Retry-After-Ms", strconv.FormatInt(roundUp(d.RetryAfter, time.Millisecond), 10))
	}
	if d.Reason == Interrupted || d.Reason.final() {
		h.Set("X-Should-Retry", "false")
	}
}

// roundUp returns d in whole units. A client that retried too early would be rejected again.
func roundUp(d, unit time.Duration) int64 {
	return int64((d + unit - 1) / unit)
}
