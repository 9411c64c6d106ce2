// Package sitetest provides helpers for tests of whole services: servers, Lockers on Redis, and
// requests whose responses are read completely.
package sitetest

import (
	"context"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// Serve serves h over HTTP/1 or HTTP/2 until the test ends. The server's error log is discarded,
// and its client does not follow redirects. Serve also works in a bubble; see [bubble.StartServer].
func Serve(t testing.TB, h http.Handler, http2 bool) *httptest.Server {
	s := httptest.NewUnstartedServer(h)
	s.Config.ErrorLog = log.New(io.Discard, "", 0)
	s.EnableHTTP2 = http2
	bubble.StartServer(t, s)
	s.Client().CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return s
}

// OpenLocks opens a Locker that is closed when the test ends.
func OpenLocks(t testing.TB, server *redistest.Server) *redislock.Locker {
	t.Helper()
	return openLocks(t, server.Client())
}

// OpenLinkedLocks is like [OpenLocks] in a bubble.
func OpenLinkedLocks(t testing.TB, link *bubble.Link) *redislock.Locker {
	t.Helper()
	return openLocks(t, link.Client())
}

func openLocks(t testing.TB, client redis.UniversalClient) *redislock.Locker {
	t.Helper()
	locks, err := redislock.New(client)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, locks.Close()) })
	return locks
}

// An Answer is a response that was read to its end.
type Answer struct {
	*http.Response
	Text string // the body
	Err  error  // error from sending the request or reading the body
}

// Read reads the response that a client has returned.
func Read(r *http.Response, err error) Answer {
	if err != nil {
		return Answer{Err: err}
	}
	defer r.Body.Close()
	text, err := io.ReadAll(r.Body)
	return Answer{r, string(text), err}
}

// A Change changes a request.
type Change func(*http.Request)

// Set sets a header.
func Set(name, value string) Change { return func(r *http.Request) { r.Header.Set(name, value) } }

// Path sets the path.
func Path(p string) Change { return func(r *http.Request) { r.URL.Path = p } }

// Method sets the method.
func Method(m string) Change { return func(r *http.Request) { r.Method = m } }

// Context sets the context.
func Context(ctx context.Context) Change { return func(r *http.Request) { *r = *r.WithContext(ctx) } }

// Body sets the body.
func Body(text string) Change {
	return func(r *http.Request) {
		r.Body, r.ContentLength = io.NopCloser(strings.NewReader(text)), int64(len(text))
	}
}

// Post sends a POST request with the header X-User: u.
func Post(client *http.Client, url string, changes ...Change) Answer {
	r, err := http.NewRequest(http.MethodPost, url, nil)
	if err != nil {
		return Answer{Err: err}
	}
	r.Header.Set("X-User", "u")
	for _, change := range changes {
		change(r)
	}
	return Read(client.Do(r))
}
