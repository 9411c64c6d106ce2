package main

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/reqlock/reqlock/middleware/agent"
	"github.com/reqlock/reqlock/middleware/quota"
)

// The codes of a rejected prompt. withoutRejected finds them in later prompts.
const (
	codeOverflow = "overflow"
	codeFiltered = "filtered"
)

// Providers agree on no code for these causes.
var (
	overflowReason   = regexp.MustCompile(`(?i)context.(length|size|window)|(prompt|input|request) (is )?too (long|large)|token limit|token count.*exceeds`)
	filterReason     = regexp.MustCompile(`(?i)content.(filter|policy|management)|moderation|exists risk`)
	overloadedReason = regexp.MustCompile(`(?i)overloaded|rate.limit|throttl`)
	noCreditReason   = regexp.MustCompile(`insufficient_quota|exceeded_current_quota`)
)

// errServer marks a response that can be temporary, but that the provider may have billed.
var errServer = errors.New("server error")

// newModelClient returns a client that charges each call, and returns each failure as an *agent.ModelError.
func newModelClient() *http.Client {
	// Without pings, all calls would keep using a dead HTTP/2 connection.
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.HTTP2 = &http.HTTP2Config{SendPingTimeout: 45 * time.Second, PingTimeout: 15 * time.Second}
	transport.IdleConnTimeout = 40 * time.Second
	return &http.Client{Transport: classifier{quota.Transport(transport)}}
}

// A classifier decides whether the agent repeats a failed call. A call that has ended without a
// response, or with a timeout's status, is not repeated, because the provider may have billed it.
type classifier struct{ next http.RoundTripper }

func (c classifier) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := c.next.RoundTrip(r)
	if err != nil {
		failed, ok := errors.AsType[*net.OpError](err)
		return nil, &agent.ModelError{Temporary: ok && failed.Op == "dial", Err: err}
	}
	if resp.StatusCode < http.StatusBadRequest {
		return resp, nil
	}
	defer resp.Body.Close()

	reason, _ := io.ReadAll(io.LimitReader(resp.Body, 1000))
	failure := classify(resp.StatusCode, fmt.Errorf("%s: %s", resp.Status, reason))
	seconds, _ := strconv.Atoi(resp.Header.Get("Retry-After"))
	failure.RetryAfter = time.Duration(seconds) * time.Second
	switch {
	case resp.Header.Get("X-Should-Retry") == "false":
		failure.Temporary = false
	case slices.Contains([]int{408, 409, 500, 502, 520, 521, 522, 523}, resp.StatusCode):
		failure.Err = fmt.Errorf("%w: %w", errServer, failure.Err)
	}
	return nil, failure
}

// classify reads a provider's error. For an error inside a stream, status is 200.
func classify(status int, err error) *agent.ModelError {
	reason := err.Error()
	overloaded := overloadedReason.MatchString(reason)
	exceedsMinute := status == 429 && strings.Contains(reason, "Request too large") // The prompt alone exceeds OpenAI's limit.
	switch {
	case status == 413, exceedsMinute, status <= 400 && !overloaded && overflowReason.MatchString(reason):
		return &agent.ModelError{Err: err, Code: codeOverflow, Note: "This chat is too long for the model. Send a message to continue without its older half."}
	case status == 429, status == 503, status == 529, status == 200 && overloaded:
		return &agent.ModelError{Err: err, Temporary: !noCreditReason.MatchString(reason)}
	case status < 500 && filterReason.MatchString(reason):
		return &agent.ModelError{Err: err, Code: codeFiltered, Note: "The model has rejected the latest text. Send another message to continue without it."}
	}
	return &agent.ModelError{Err: err}
}
