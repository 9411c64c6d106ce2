package middleware_test

import (
	"compress/gzip"
	"io"
	"net"
	"net/http"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// internal/e2e/stacks has many more combinations, and a real browser.

func loseLease(r *http.Request) { guardtest.Lose(r.Context(), lock.ErrExpired) }

func writeAndPanic(w http.ResponseWriter, _ *http.Request) {
	write(w, "paid")
	panic("broken")
}

// fetchAsBrowser sends a request on a reused connection, and repeats it if no header arrives.
func fetchAsBrowser(t *testing.T, route http.Handler) sitetest.Answer {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /", nothing)
	mux.Handle("POST /", route)
	srv := serve(t, http1, mux)

	mustFetch(t, srv, sitetest.Method(http.MethodGet))
	return fetch(srv, func(r *http.Request) { r.Header["Idempotency-Key"] = nil }) // net/http does not send it.
}

func TestShortResponseIsNotRepeated(t *testing.T) {
	for name, tt := range map[string]struct {
		handler http.HandlerFunc
		status  int
		aborted bool
	}{
		"stop before the write": {func(w http.ResponseWriter, r *http.Request) { loseLease(r); write(w, "paid") }, 200, true},
		"stop after the write":  {func(w http.ResponseWriter, r *http.Request) { write(w, "paid"); loseLease(r) }, 200, true},
		"stop before a 200":     {func(w http.ResponseWriter, r *http.Request) { loseLease(r); w.WriteHeader(200) }, 503, false},
		"panic after the write": {writeAndPanic, 200, true},
	} {
		for mounting, mount := range mountings {
			for feature, option := range features {
				t.Run(name+"/"+mounting+"/"+feature, func(t *testing.T) {
					var runs atomic.Int32
					got := fetchAsBrowser(t, mount(newGuard(t, guardtest.NewLosable(), option()), func(w http.ResponseWriter, r *http.Request) {
						runs.Add(1)
						tt.handler(w, r)
					}))

					require.EqualValues(t, 1, runs.Load())
					require.NotNil(t, got.Response, got.Err)
					assert.Equal(t, tt.status, got.StatusCode)
					assert.Equal(t, tt.aborted, got.Err != nil)
				})
			}
		}
	}
}

func TestRecognizedRepeatGetsItsRecord(t *testing.T) {
	route := wrap(newGuard(t, memlock.New(), withRecords()), writeAndPanic)
	got := fetchAsBrowser(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Set("Idempotency-Key", "k")
		route.ServeHTTP(w, r)
	}))

	assert.Contains(t, got.Text, string(middleware.CutShort))
}

func TestAbortShowsNoDefaultOK(t *testing.T) {
	for name, handler := range map[string]http.HandlerFunc{
		"empty gzip after a stop":   func(w http.ResponseWriter, r *http.Request) { loseLease(r); writeEmptyGzip(w) },
		"empty gzip in a panic":     func(w http.ResponseWriter, _ *http.Request) { defer writeEmptyGzip(w); panic("broken") },
		"default status in a panic": func(w http.ResponseWriter, _ *http.Request) { defer w.WriteHeader(200); panic("broken") },
		"empty write in a panic":    func(w http.ResponseWriter, _ *http.Request) { defer w.Write(nil); panic("broken") },
		"panic after a stopped 200": func(w http.ResponseWriter, r *http.Request) { loseLease(r); w.WriteHeader(200); panic("broken") },
	} {
		for mounting, mount := range mountings {
			for feature, option := range features {
				got := fetch(serve(t, http1, mount(newGuard(t, guardtest.NewLosable(), option()), handler)))

				showsOK := got.Response != nil && got.StatusCode == http.StatusOK
				assert.False(t, showsOK, "%s/%s/%s", name, mounting, feature)
			}
		}
	}
}

func writeEmptyGzip(w http.ResponseWriter) {
	w.Header().Set("Content-Encoding", "gzip")
	_ = gzip.NewWriter(w).Close()
}

// A pipeListener accepts the connections in its channel.
type pipeListener struct {
	net.Listener
	conns chan net.Conn
}

func (l pipeListener) Close() error { close(l.conns); return nil }

func (l pipeListener) Accept() (net.Conn, error) {
	if conn, ok := <-l.conns; ok {
		return conn, nil
	}
	return nil, net.ErrClosed
}

// sendOverPipe sends a request on a connection that has no buffer, and that cannot be reset.
func sendOverPipe(t *testing.T, route http.Handler, proto, rest string) net.Conn {
	listener := pipeListener{conns: make(chan net.Conn)}
	srv := &http.Server{Handler: recoverAll(route)}
	go func() { _ = srv.Serve(listener) }()
	t.Cleanup(func() { _ = srv.Close() })

	client, server := net.Pipe()
	t.Cleanup(func() { _ = client.Close() })
	listener.conns <- server
	_, err := io.WriteString(client, "POST / "+proto+"\r\nHost: test\r\nX-User-ID: u1\r\n"+rest)
	require.NoError(t, err)
	return client
}

func TestStalledClientDelaysTheAbortButKeepsNoKey(t *testing.T) {
	for feature, option := range features {
		synctest.Test(t, func(t *testing.T) {
			locks := memlock.New()
			route := wrap(newGuard(t, locks, option()), writeAndPanic)
			ended := make(chan struct{})
			start := time.Now()
			sendOverPipe(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				defer close(ended)
				route.ServeHTTP(w, r)
			}), "HTTP/1.1", "\r\n")

			synctest.Wait()
			requireFree(t, locks)

			<-ended
			assert.Equal(t, time.Second, time.Since(start), feature)
		})
	}
}

func TestStalledLeaderKeepsNoOuterKeyAfterAnInnerAbort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		inner := wrap(newGuard(t, guardtest.NewLosable()), func(w http.ResponseWriter, r *http.Request) {
			write(w, "half")
			flush(w)
			loseLease(r)
		})
		leader := wrap(newGuard(t, memlock.New(), features["join"]()), inner.ServeHTTP)
		sendOverPipe(t, wrap(newGuard(t, locks), leader.ServeHTTP), "HTTP/1.1", "\r\n")

		time.Sleep(time.Second)
		synctest.Wait()
		requireFree(t, locks)
	})
}

func TestHeaderArrivesDespiteAStalledUpload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := sendOverPipe(t, wrap(newGuard(t, memlock.New()), writeAndPanic), "HTTP/1.1", stalledUpload)

		received, _ := io.ReadAll(conn)
		assert.Contains(t, string(received), "200 OK")
	})
}

func TestHTTP10ClientGetsNoPartWithoutAReset(t *testing.T) {
	conn := sendOverPipe(t, wrap(newGuard(t, memlock.New()), writeAndPanic), "HTTP/1.0", "\r\n")

	received, _ := io.ReadAll(conn)
	assert.Empty(t, string(received))
}

func TestUnchunkedPartDoesNotLookWhole(t *testing.T) {
	srv := guarded(t, http1, newGuard(t, memlock.New()), func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Transfer-Encoding", "identity")
		writeAndPanic(w, r)
	})

	assert.Error(t, fetch(srv).Err)
}
