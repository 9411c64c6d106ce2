package middleware_test

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"net/textproto"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// optional lists the optional interfaces of a ResponseWriter.
var optional = []struct {
	name string
	has  func(http.ResponseWriter) bool
}{
	{"Flusher", func(w http.ResponseWriter) bool { _, ok := w.(http.Flusher); return ok }},
	{"FlushError", func(w http.ResponseWriter) bool { _, ok := w.(interface{ FlushError() error }); return ok }},
	{"Hijacker", func(w http.ResponseWriter) bool { _, ok := w.(http.Hijacker); return ok }},
	{"ReaderFrom", func(w http.ResponseWriter) bool { _, ok := w.(io.ReaderFrom); return ok }},
	{"StringWriter", func(w http.ResponseWriter) bool { _, ok := w.(io.StringWriter); return ok }},
	{"Pusher", func(w http.ResponseWriter) bool { _, ok := w.(http.Pusher); return ok }},
	{"CloseNotifier", func(w http.ResponseWriter) bool { _, ok := w.(interface{ CloseNotify() <-chan bool }); return ok }},
	{"deadlines", func(w http.ResponseWriter) bool { _, ok := w.(deadliner); return ok }},
	{"EnableFullDuplex", func(w http.ResponseWriter) bool { _, ok := w.(fullDuplexer); return ok }},
}

type (
	deadliner interface {
		SetReadDeadline(time.Time) error
		SetWriteDeadline(time.Time) error
	}
	fullDuplexer  interface{ EnableFullDuplex() error }
	closeNotifier interface{ CloseNotify() <-chan bool }
	flushErrorer  interface{ FlushError() error }

	// netHTTP has the methods that all of net/http's writers implement.
	netHTTP interface {
		http.ResponseWriter
		http.Flusher
		io.StringWriter
		flushErrorer
		closeNotifier
		deadliner
		fullDuplexer
	}
)

// fullWriter implements every optional interface. The test embeds subsets of its methods.
type fullWriter struct{ http.ResponseWriter }

func (fullWriter) Flush()                                       {}
func (fullWriter) FlushError() error                            { return nil }
func (fullWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) { return nil, nil, net.ErrClosed }
func (fullWriter) ReadFrom(r io.Reader) (int64, error)          { return io.Copy(io.Discard, r) }
func (fullWriter) WriteString(s string) (int, error)            { return len(s), nil }
func (fullWriter) Push(string, *http.PushOptions) error         { return nil }
func (fullWriter) CloseNotify() <-chan bool                     { return nil }
func (fullWriter) SetReadDeadline(time.Time) error              { return nil }
func (fullWriter) SetWriteDeadline(time.Time) error             { return nil }
func (fullWriter) EnableFullDuplex() error                      { return nil }

func TestWriterKeepsOptionalInterfaces(t *testing.T) {
	type (
		W = http.ResponseWriter
		F = http.Flusher
		H = http.Hijacker
		R = io.ReaderFrom
		P = http.Pusher
	)

	e := fullWriter{httptest.NewRecorder()}
	writers := []http.ResponseWriter{
		struct{ W }{e},
		struct {
			W
			F
		}{e, e},
		struct {
			W
			H
		}{e, e},
		struct {
			W
			F
			H
		}{e, e, e},
		struct {
			W
			R
		}{e, e},
		struct {
			W
			F
			R
		}{e, e, e},
		struct {
			W
			H
			R
		}{e, e, e},
		struct {
			W
			F
			H
			R
		}{e, e, e, e},
		struct {
			W
			P
		}{e, e},
		struct {
			W
			F
			P
		}{e, e, e},
		struct {
			W
			H
			P
		}{e, e, e},
		struct {
			W
			F
			H
			P
		}{e, e, e, e},
		struct {
			W
			R
			P
		}{e, e, e},
		struct {
			W
			F
			R
			P
		}{e, e, e, e},
		struct {
			W
			H
			R
			P
		}{e, e, e, e},
		struct {
			W
			F
			H
			R
			P
		}{e, e, e, e, e},
		struct {
			W
			io.StringWriter
		}{e, e},
		struct {
			W
			flushErrorer
		}{e, e},
		struct {
			W
			closeNotifier
		}{e, e},
		struct {
			W
			deadliner
		}{e, e},
		struct {
			W
			fullDuplexer
		}{e, e},
		struct{ netHTTP }{e},
		struct {
			netHTTP
			H
		}{e, e},
		struct {
			netHTTP
			R
		}{e, e},
		struct {
			netHTTP
			P
		}{e, e},
		struct {
			netHTTP
			H
			R
		}{e, e, e},
		struct {
			netHTTP
			H
			P
		}{e, e, e},
		struct {
			netHTTP
			R
			P
		}{e, e, e},
		struct {
			netHTTP
			H
			R
			P
		}{e, e, e, e},
		httptest.NewRecorder(),
	}

	for _, w := range writers {
		t.Run(fmt.Sprintf("%T", w), func(t *testing.T) {
			assertSameInterfaces(t, w)
			assertSameCapabilities(t, w)
			assertSameControl(t, w)

			outer := &recorder{ResponseWriter: w} // reaches w only through Unwrap
			assertSameCapabilities(t, outer)
			assertSameControl(t, outer)
		})
	}

	for _, p := range protocols {
		t.Run(p.name, func(t *testing.T) {
			srv := serve(t, p, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				assertSameInterfaces(t, w)
				assertSameCapabilities(t, w)
			}))
			mustFetch(t, srv)
		})
	}
}

// assertSameInterfaces checks that the handler's writer has exactly the optional interfaces of w.
func assertSameInterfaces(t *testing.T, w http.ResponseWriter) {
	ran := newGuard(t, memlock.New()).Serve(w, request(t, http.MethodPost, "/"), http.HandlerFunc(func(given http.ResponseWriter, _ *http.Request) {
		for _, o := range optional {
			assert.Equal(t, o.has(w), o.has(given), o.name)
		}
		u, ok := given.(interface{ Unwrap() http.ResponseWriter })
		if assert.True(t, ok, "Unwrap") {
			assert.Equal(t, w, u.Unwrap())
		}
	}))
	assert.True(t, ran)
}

// capabilities are the optional features that a writer keeps while its response is copied.
type capabilities struct{ Flusher, Hijacker, ReaderFrom, Pusher bool }

func capabilitiesOf(w http.ResponseWriter) (c capabilities) {
	_, c.Flusher = w.(http.Flusher)
	_, c.Hijacker = w.(http.Hijacker)
	_, c.ReaderFrom = w.(io.ReaderFrom)
	_, c.Pusher = w.(http.Pusher)
	if _, ok := w.(flushErrorer); ok {
		c.Flusher = true // The copying writers have both methods, or neither.
	}
	return c
}

// assertSameCapabilities checks the handler's writer with join and with replay.
func assertSameCapabilities(t *testing.T, w http.ResponseWriter) {
	for name, feature := range map[string]middleware.Option{"join": middleware.WithJoin(join.New(nil)), "replay": withRecords()} {
		ran := newGuard(t, memlock.New(), feature).Serve(w, post(nil), http.HandlerFunc(func(given http.ResponseWriter, _ *http.Request) {
			assert.Equal(t, capabilitiesOf(w), capabilitiesOf(given), name)
		}))
		assert.True(t, ran, name)
	}
}

// assertSameControl checks that join does not change the results of an http.ResponseController.
func assertSameControl(t *testing.T, w http.ResponseWriter) {
	control := func(w http.ResponseWriter) (supported [2]bool) {
		flushErr := http.NewResponseController(w).Flush()
		_, _, hijackErr := http.NewResponseController(w).Hijack()
		return [2]bool{!errors.Is(flushErr, http.ErrNotSupported), !errors.Is(hijackErr, http.ErrNotSupported)}
	}
	var got [2]bool
	g := newGuard(t, memlock.New(), middleware.WithJoin(join.New(nil)))
	assert.True(t, g.Serve(w, post(nil), http.HandlerFunc(func(given http.ResponseWriter, _ *http.Request) { got = control(given) })))
	assert.Equal(t, control(w), got, "support for Flush and Hijack")
}

// TestStopBeforeTheFirstWriteSendsADenial checks that early hints do not count as the response.
func TestEarlyHintsPrecedeTheResponse(t *testing.T) {
	for _, p := range protocols {
		t.Run(p.name, func(t *testing.T) {
			srv := guarded(t, p, newGuard(t, memlock.New()), func(w http.ResponseWriter, _ *http.Request) {
				w.Header().Set("Link", "</style.css>; rel=preload")
				w.WriteHeader(http.StatusEarlyHints)
				w.WriteHeader(http.StatusCreated)
				write(w, "made")
			})

			var informational []int
			ctx := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{Got1xxResponse: func(code int, _ textproto.MIMEHeader) error {
				informational = append(informational, code)
				return nil
			}})
			resp := mustFetch(t, srv, sitetest.Context(ctx))
			assert.Equal(t, []int{http.StatusEarlyHints}, informational)
			assert.Equal(t, http.StatusCreated, resp.StatusCode)
			assert.Equal(t, "made", resp.Text)
		})
	}
}

// The handler writes the next token only after the client has read the previous one.
func TestTokensArriveOneByOne(t *testing.T) {
	tokens := strings.Fields("one two three four five")
	for _, p := range protocols {
		t.Run(p.name, func(t *testing.T) {
			arrived := make(chan string, len(tokens)) // buffered, because the handler can return early
			srv := guarded(t, p, newGuard(t, memlock.New()), func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Content-Type", "text/event-stream")
				for _, token := range tokens {
					write(w, "data: "+token+"\n\n")
					w.(http.Flusher).Flush()
					select {
					case got := <-arrived:
						assert.Equal(t, token, got)
					case <-r.Context().Done():
						return
					}
				}
			})

			srv.Client().Timeout = testkit.LongTimeout
			resp, err := srv.Client().Do(request(t, http.MethodPost, srv.URL))
			require.NoError(t, err, "the first flush did not reach the client")
			defer resp.Body.Close()

			lines := bufio.NewScanner(resp.Body)
			count := 0
			for lines.Scan() {
				if token, ok := strings.CutPrefix(lines.Text(), "data: "); ok {
					arrived <- token
					count++
				}
			}
			require.NoError(t, lines.Err(), "the client received only %d of %d flushed tokens", count, len(tokens))
			assert.Equal(t, len(tokens), count)
		})
	}
}

// A recorder is a typical writer of logging middleware.
type recorder struct {
	http.ResponseWriter
	status int
}

func (w *recorder) WriteHeader(status int)      { w.status = status; w.ResponseWriter.WriteHeader(status) }
func (w *recorder) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func recorded(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		next.ServeHTTP(&recorder{ResponseWriter: w}, r)
	})
}

// An http.ResponseController bypasses the recorder through Unwrap.
func TestWritesThroughUnwrapAreTracked(t *testing.T) {
	loseAfter := func(step func(http.ResponseWriter)) *httptest.Server {
		return serve(t, http1, recorded(wrap(newGuard(t, guardtest.NewLosable()), func(w http.ResponseWriter, r *http.Request) {
			_, ok := w.(http.Flusher)
			assert.False(t, ok, "the recorder has no Flush")
			step(w)
			guardtest.Lose(r.Context(), lock.ErrExpired)
		})))
	}

	assert.Equal(t, http.StatusServiceUnavailable, mustFetch(t, loseAfter(func(http.ResponseWriter) {})).StatusCode)

	flushed := loseAfter(func(w http.ResponseWriter) {
		w.Header().Set("Content-Type", "text/event-stream")
		assert.NoError(t, http.NewResponseController(w).Flush())
	})
	assert.Error(t, fetch(flushed).Err, "a flushed response must be aborted")

	written := loseAfter(func(w http.ResponseWriter) { write(w, "half") })
	requireDenial(t, fetch(written), http.StatusInternalServerError, middleware.Failed)

	hijacked := loseAfter(func(w http.ResponseWriter) {
		conn, rw, err := http.NewResponseController(w).Hijack()
		if !assert.NoError(t, err) {
			return
		}
		go func() {
			defer conn.Close()
			_, _ = rw.WriteString("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nmine!")
			assert.NoError(t, rw.Flush())
		}()
	})
	assert.Equal(t, "mine!", mustFetch(t, hijacked).Text)
}

func TestNestedRecordersAndGuardsCountEachByteOnce(t *testing.T) {
	inner, outer := guardtest.NewLosable(), newGuard(t, memlock.New())
	for _, size := range []int{5, 10} {
		srv := serve(t, http1, recorded(wrap(outer, recorded(wrap(newGuard(t, inner), func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Length", "10")
			_, _ = w.Write([]byte("0123456789")[:size])
			guardtest.Lose(r.Context(), lock.ErrExpired)
		})).ServeHTTP)))

		if got := mustFetch(t, srv); size == 10 {
			assert.Equal(t, "0123456789", got.Text)
		} else {
			requireDenial(t, got, http.StatusInternalServerError, middleware.Failed)
		}
		srv.Close() // waits until the keys are released
	}
}
