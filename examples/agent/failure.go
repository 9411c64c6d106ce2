package main

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"strconv"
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
	overflowReason   = regexp.MustCompile(`(?i)context.(length|size|window)|(prompt|input|request) (is )?too (long|large)|too many tokens|token limit|token count.*exceeds`)
	filterReason     = regexp.MustCompile(`(?i)content.(filter|policy|management)|moderation|exists risk`)
	overloadedReason = regexp.MustCompile(`(?i)overloaded|rate.limit|server_error`)
	noCreditReason   = regexp.MustCompile(`insufficient_quota|exceeded_current_quota`)
)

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
	case resp.StatusCode == 500, resp.StatusCode == 502:
		failure.Err = fmt.Errorf("%w: %w", errServer, failure.Err)
	}
	return nil, failure
}

// classify reads a provider's error. For an error inside a stream, status is 200.
func classify(status int, err error) *agent.ModelError {
	switch reason := err.Error(); {
	case status == 413, status <= 400 && overflowReason.MatchString(reason):
		return &agent.ModelError{Err: err, Code: codeOverflow, Note: "This chat is too long for the model. Send a message to continue without its older half."}
	case status == 429, status == 503, status == 529, status == 200 && overloadedReason.MatchString(reason):
		return &agent.ModelError{Err: err, Temporary: !noCreditReason.MatchString(reason)}
	case status < 500 && filterReason.MatchString(reason):
		return &agent.ModelError{Err: err, Code: codeFiltered, Note: "The model has rejected the latest text. Send another message to continue without it."}
	}
	return &agent.ModelError{Err: err}
}

// withoutRejected omits what has made the provider reject a prompt. Otherwise it would reject all later ones.
func withoutRejected(turns []agent.Turn) (kept []agent.Turn) {
	for _, turn := range turns {
		failure, ok := turn.(*agent.Failure)
		switch {
		case !ok:
			kept = append(kept, turn)
		case failure.Code == codeOverflow:
			kept = kept[(len(kept)+1)/2:]
			for len(kept) > 0 && !is[*agent.Message](kept[0]) {
				kept = kept[1:]
			}
		case failure.Code == codeFiltered: // The provider had accepted all text up to its latest answer.
			for len(kept) > 0 && !is[*agent.Answer](kept[len(kept)-1]) {
				kept = kept[:len(kept)-1]
			}
			if len(kept) > 0 {
				calls := kept[len(kept)-1].(*agent.Answer).Calls
				for i := range calls {
					calls[i].Result = "(The result is withheld. The call's state is: " + string(calls[i].State) + ".)"
				}
			}
		}
	}
	return kept
}

func is[T agent.Turn](turn agent.Turn) bool {
	_, ok := turn.(T)
	return ok
}
