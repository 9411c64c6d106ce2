package sitetest

import (
	"bytes"
	"io"
	"net/http"
)

// BufferRequests returns a transport for a ReverseProxy that stands for a load balancer. Like nginx,
// it reads a request's whole body before it sends that request.
//
// net/http closes an HTTP/1 body when the response starts. On a busy machine, a plain transport can
// read once more after that, and then aborts the response. Behind a guard, that read gets EOF.
func BufferRequests(next http.RoundTripper) http.RoundTripper { return bufferingTransport{next} }

type bufferingTransport struct{ next http.RoundTripper }

func (b bufferingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.Body == nil {
		return b.next.RoundTrip(r)
	}
	defer r.Body.Close()

	body, err := io.ReadAll(r.Body)
	if err != nil {
		return nil, err
	}

	buffered := r.Clone(r.Context())
	buffered.Body = io.NopCloser(bytes.NewReader(body))
	return b.next.RoundTrip(buffered)
}
