package middleware_test

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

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

// requireDenial checks that got is a complete denial.
func requireDenial(t *testing.T, got sitetest.Answer, status int, reason middleware.Reason) {
	t.Helper()
	require.NoError(t, got.Err)
	require.Equal(t, status, got.StatusCode)
	require.EqualValues(t, reason, gjson.Get(got.Text, "reason").Str)
}

// fetchAsBrowser sends a request on a reused HTTP/1 connection, and repeats it if no header arrives.
func fetchAsBrowser(t *testing.T, start func(*httptest.Server), route http.Handler) sitetest.Answer {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /", nothing)
	mux.Handle("POST /", route)
	srv := httptest.NewUnstartedServer(mux)
	srv.Config.ErrorLog = log.New(io.Discard, "", 0)
	start(srv)
	t.Cleanup(srv.Close)

	mustFetch(t, srv, sitetest.Method(http.MethodGet))
	return fetch(srv, func(r *http.Request) { r.Header["Idempotency-Key"] = nil }) // net/http does not send it.
}

// A step is one action of a handler.
type step func(http.ResponseWriter, *http.Request)

func steps(all ...step) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		for _, do := range all {
			do(w, r)
		}
	}
}

func writes(text string) step { return func(w http.ResponseWriter, _ *http.Request) { write(w, text) } }
func setsStatus(status int) step {
	return func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) }
}
func setsHeader(name, value string) step {
	return func(w http.ResponseWriter, _ *http.Request) { w.Header().Set(name, value) }
}

func flushes(w http.ResponseWriter, _ *http.Request)    { flush(w) }
func losesLease(_ http.ResponseWriter, r *http.Request) { loseLease(r) }
func isInterrupted(_ http.ResponseWriter, r *http.Request) {
	guardtest.Lose(r.Context(), lock.ErrInterrupted)
}
func panics(http.ResponseWriter, *http.Request) { panic("broken") }
func aborts(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }

func writesEmptyGzip(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Content-Encoding", "gzip")
	_ = gzip.NewWriter(w).Close()
}

// overflow does not fit into net/http's first buffer, but into its second one.
var overflow = strings.Repeat("x", 3000)

func TestUnsentResponseIsReplaced(t *testing.T) {
	const failed, interrupted = middleware.Failed, middleware.Interrupted
	for name, tt := range map[string]struct {
		handler http.HandlerFunc
		status  int
		reason  middleware.Reason
	}{
		"stop before the write":       {steps(losesLease, writes("paid")), 500, failed},
		"stop after the write":        {steps(writes(`{"rows":[1]}`), losesLease), 500, failed},
		"stop after an overflow":      {steps(writes(overflow), writes("rest"), losesLease), 500, failed},
		"stop before a 200":           {steps(losesLease, setsStatus(200)), 503, middleware.Lost},
		"stop before an empty gzip":   {steps(losesLease, writesEmptyGzip), 500, failed},
		"interrupt before the write":  {steps(isInterrupted, writes("saved")), 409, interrupted},
		"interrupt and an abort":      {steps(isInterrupted, aborts), 409, interrupted},
		"interrupt and a panic":       {steps(writes("saved"), isInterrupted, panics), 409, interrupted},
		"panic after the write":       {writeAndPanic, 500, failed},
		"panic after an empty write":  {steps(writes(""), panics), 500, failed},
		"panic after an empty gzip":   {steps(writesEmptyGzip, panics), 500, failed},
		"abort before the write":      {aborts, 500, failed},
		"abort after a redirect":      {steps(setsStatus(303), aborts), 500, failed},
		"abort after a 204":           {steps(setsStatus(204), aborts), 500, failed},
		"abort after the full length": {steps(setsHeader("Content-Length", "4"), writes("paid"), aborts), 500, failed},
	} {
		for mounting, mount := range mountings {
			for feature, option := range features {
				t.Run(name+"/"+mounting+"/"+feature, func(t *testing.T) {
					var runs atomic.Int32
					route := mount(newGuard(t, guardtest.NewLosable(), option()), func(w http.ResponseWriter, r *http.Request) {
						runs.Add(1)
						tt.handler(w, r)
					})

					got := fetchAsBrowser(t, (*httptest.Server).Start, route)
					requireDenial(t, got, tt.status, tt.reason)
					assert.EqualValues(t, 1, runs.Load())
				})
			}
		}
	}
}

func TestUnsentResponseIsReplacedOverTLS(t *testing.T) {
	for _, body := range []string{"paid", overflow} {
		route := wrap(newGuard(t, memlock.New()), steps(writes(body), panics))
		requireDenial(t, fetchAsBrowser(t, (*httptest.Server).StartTLS, route), 500, middleware.Failed)
	}
}

func TestPanicAfterAnEmpty200IsReplaced(t *testing.T) {
	for _, handler := range []http.HandlerFunc{steps(setsStatus(200), panics), steps(losesLease, setsStatus(200), panics)} {
		for _, option := range features {
			route := recoverAll(wrap(newGuard(t, guardtest.NewLosable(), option()), handler))
			requireDenial(t, fetchAsBrowser(t, (*httptest.Server).Start, route), 500, middleware.Failed)
		}
	}
}

func TestInterruptOfAnInnerGuardIsNoServerError(t *testing.T) {
	for feature, option := range features {
		t.Run(feature, func(t *testing.T) {
			inner := wrap(newGuard(t, guardtest.NewLosable()), steps(isInterrupted, writes("saved")))
			srv := guarded(t, http1, newGuard(t, memlock.New(), option()), inner.ServeHTTP)

			requireDenial(t, fetch(srv), 409, middleware.Interrupted)
		})
	}
}

func TestResponseIsReplacedOnce(t *testing.T) {
	var denials atomic.Int32
	count := middleware.WithDeny(func(http.ResponseWriter, *http.Request, middleware.Denial) { denials.Add(1) })
	inner := recoverAll(wrap(newGuard(t, memlock.New()), writeAndPanic))
	srv := guarded(t, http1, newGuard(t, memlock.New(), features["join"](), count), inner.ServeHTTP)

	// While the upload is unread, net/http does not notice that the connection is closed.
	requireStatus(t, sendRaw(t, srv, "HTTP/1.1", stalledUpload), http.StatusInternalServerError)
	srv.Close() // waits for the guard
	assert.EqualValues(t, 1, denials.Load())
}

func TestOuterKeyIsFreeBeforeTheReplacementArrives(t *testing.T) {
	for _, between := range []func(http.Handler) http.Handler{func(h http.Handler) http.Handler { return h }, recoverAll} {
		for _, option := range features {
			synctest.Test(t, func(t *testing.T) {
				locks := memlock.New()
				inner := between(wrap(newGuard(t, memlock.New(), option()), writeAndPanic))
				conn := sendOverPipe(t, wrap(newGuard(t, locks), inner.ServeHTTP), "POST / HTTP/1.1", "\r\n")

				requireDenial(t, readResponse(conn), 500, middleware.Failed)
				requireFree(t, locks)
			})
		}
	}
}

func TestMiddlewareBetweenGuardsDeliversNoAbortedResponse(t *testing.T) {
	rows := strings.Repeat(overflow, 10)

	t.Run("buffer", func(t *testing.T) {
		inner := recoverAll(wrap(newGuard(t, memlock.New()), steps(writes(rows), panics)))
		srv := guarded(t, http1, newGuard(t, memlock.New()), func(w http.ResponseWriter, r *http.Request) {
			buffered := &bufferingWriter{ResponseWriter: w}
			inner.ServeHTTP(buffered, r)
			w.Header().Set("Content-Length", fmt.Sprint(buffered.body.Len()))
			_, _ = buffered.body.WriteTo(w)
		})

		requireDenial(t, fetch(srv), 500, middleware.Failed)
	})

	t.Run("flush", func(t *testing.T) {
		inner := wrap(newGuard(t, guardtest.NewLosable()), steps(writes(rows), flushes, isInterrupted, writes("[DONE]")))
		srv := guarded(t, http1, newGuard(t, memlock.New()), func(w http.ResponseWriter, r *http.Request) {
			defer flush(w)
			inner.ServeHTTP(w, r)
		})

		got := fetch(srv)
		assert.Error(t, got.Err)
		assert.NotContains(t, got.Text, "[DONE]")
	})

	t.Run("record", func(t *testing.T) {
		inner := recoverAll(wrap(newGuard(t, memlock.New()), writeAndPanic))
		srv := guarded(t, http1, newGuard(t, memlock.New(), withRecords()), inner.ServeHTTP)

		for range 2 {
			requireDenial(t, fetch(srv), 500, middleware.Failed)
		}
	})
}

// A bufferingWriter holds the status and the body back.
type bufferingWriter struct {
	http.ResponseWriter
	body bytes.Buffer
}

func (w *bufferingWriter) WriteHeader(int)             {}
func (w *bufferingWriter) Write(p []byte) (int, error) { return w.body.Write(p) }

func TestAbortBeforeTheWriteIsLeftToRecoveryIfARepeatIsRecognized(t *testing.T) {
	route := wrap(newGuard(t, memlock.New(), withRecords()), aborts)
	srv := serve(t, http1, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		recoverAll(route).ServeHTTP(w, r)
		w.WriteHeader(http.StatusBadGateway)
	}))

	assert.Equal(t, http.StatusBadGateway, mustFetch(t, srv, sitetest.Set("Idempotency-Key", "k")).StatusCode)
}

func TestFlushBetweenGuardsConfirmsNoRecognizedRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		inner := wrap(newGuard(t, guardtest.NewLosable(), withRecords()), steps(isInterrupted, writes("paid")))
		srv := guarded(t, http1, newGuard(t, memlock.New(), features["join"]()), func(w http.ResponseWriter, r *http.Request) {
			defer flush(w)
			inner.ServeHTTP(w, r)
		})

		assert.Nil(t, fetch(srv, sitetest.Set("Idempotency-Key", "k")).Response)
	})
}

func TestRecoveryBetweenGuardsHidesNoAbortFromFollowers(t *testing.T) {
	for _, end := range []step{losesLease, panics} {
		synctest.Test(t, func(t *testing.T) {
			awaitFollower := func(http.ResponseWriter, *http.Request) { time.Sleep(time.Second) }
			inner := wrap(newGuard(t, guardtest.NewLosable()), steps(awaitFollower, writes("half"), end))
			srv := guarded(t, http1, newGuard(t, memlock.New(), features["join"]()), recoverAll(inner).ServeHTTP)

			answers := make(chan sitetest.Answer)
			for range 2 {
				go func() { answers <- fetch(srv) }()
			}
			for _, got := range []sitetest.Answer{<-answers, <-answers} {
				requireDenial(t, got, 500, middleware.Failed)
			}
		})
	}
}

func TestReplacementHasOnlyItsOwnHeadersAndThoseOfCORS(t *testing.T) {
	var logged bytes.Buffer
	route := wrap(newGuard(t, memlock.New()), steps(setsHeader("Set-Cookie", "receipt=7"), setsStatus(201), aborts))
	srv := httptest.NewUnstartedServer(steps(setsHeader("Access-Control-Allow-Origin", "*"), route.ServeHTTP))
	srv.Config.ErrorLog = log.New(&logged, "", 0)
	srv.Start()

	got := mustFetch(t, srv)
	srv.Close()

	assert.Equal(t, http.Header{
		"Access-Control-Allow-Origin": {"*"},
		"Cache-Control":               {"no-store"},
		"Content-Length":              {fmt.Sprint(len(got.Text))},
		"Content-Type":                {"application/problem+json"},
		"Date":                        {got.Header.Get("Date")},
		"X-Should-Retry":              {"false"},
	}, got.Header)
	assert.True(t, got.Close)
	assert.Empty(t, logged.String())
}

func TestReplacementUsesTheDenyFunc(t *testing.T) {
	for name, tt := range map[string]struct {
		deny   http.HandlerFunc
		status int
		body   string
	}{
		"own status": {steps(setsStatus(424), writes("sorry")), 424, "sorry"},
		"redirect":   {steps(setsStatus(303), writes("sorry")), 500, "sorry"},
		"always 429": {steps(setsStatus(429), writes("sorry")), 500, "sorry"},
		"always 503": {steps(setsStatus(503), writes("sorry")), 500, "sorry"},
		"no status":  {steps(writes("sorry")), 500, "sorry"},
		"nothing":    {nothing, 500, ""},
		"panic":      {panics, 500, ""},
	} {
		t.Run(name, func(t *testing.T) {
			deny := func(w http.ResponseWriter, r *http.Request, _ middleware.Denial) { tt.deny(w, r) }
			srv := serve(t, http1, recoverAll(wrap(newGuard(t, memlock.New(), middleware.WithDeny(deny)), writeAndPanic)))

			got := mustFetch(t, srv)
			assert.Equal(t, tt.status, got.StatusCode)
			assert.Equal(t, tt.body, got.Text)
		})
	}
}

func TestBegunResponseIsAbortedWithoutItsRest(t *testing.T) {
	for name, tt := range map[string]struct {
		handler http.HandlerFunc
		body    string
	}{
		"end marker":                       {steps(writes("data: a\n\n"), flushes, isInterrupted, writes("data: [DONE]\n\n")), "data: a\n\n"},
		"chunk in the second buffer":       {steps(flushes, writes(overflow), losesLease), ""},
		"status line in the second buffer": {steps(setsHeader("Content-Length", "9000"), flushes, writes("HTTP/1.1 200 OK"+overflow), losesLease), ""},
	} {
		for mounting, mount := range mountings {
			for feature, option := range features {
				t.Run(name+"/"+mounting+"/"+feature, func(t *testing.T) {
					synctest.Test(t, func(t *testing.T) {
						route := mount(newGuard(t, guardtest.NewLosable(), option()), tt.handler)
						got := fetch(serve(t, http1, route))

						assert.ErrorIs(t, got.Err, io.ErrUnexpectedEOF)
						require.NotNil(t, got.Response)
						assert.Equal(t, http.StatusOK, got.StatusCode)
						assert.Equal(t, tt.body, got.Text)
					})
				})
			}
		}
	}
}

func TestNothingIsReplacedAfterAnOuterDeadline(t *testing.T) {
	route := wrap(newGuard(t, memlock.New()), func(w http.ResponseWriter, r *http.Request) {
		<-r.Context().Done()
		writeAndPanic(w, r)
	})

	synctest.Test(t, func(t *testing.T) {
		conn := sendOverPipe(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			ctx, cancel := context.WithTimeout(r.Context(), time.Second)
			defer cancel()
			route.ServeHTTP(w, r.WithContext(ctx))
		}), "POST / HTTP/1.1", "\r\n")

		received, _ := io.ReadAll(conn)
		assert.Empty(t, string(received))
	})
}

func TestNextResponseOnTheConnectionIsNotReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var handlers sync.WaitGroup
		nextHasWritten := make(chan struct{})
		late := recoverAll(wrap(newGuard(t, memlock.New()), func(http.ResponseWriter, *http.Request) {
			<-nextHasWritten
			panic(http.ErrAbortHandler)
		}))

		mux := http.NewServeMux()
		mux.HandleFunc("/first", func(w http.ResponseWriter, r *http.Request) { // returns before its handler
			handlers.Go(func() { late.ServeHTTP(w, r.WithContext(context.WithoutCancel(r.Context()))) })
			synctest.Wait()
		})
		mux.HandleFunc("/next", func(w http.ResponseWriter, _ *http.Request) {
			write(w, overflow)
			close(nextHasWritten)
			handlers.Wait()
		})
		srv := serve(t, http1, mux)

		mustFetch(t, srv, sitetest.Path("/first"))
		assert.Equal(t, overflow, mustFetch(t, srv, sitetest.Path("/next")).Text)
	})
}

func TestRecognizedRepeatGetsItsRecord(t *testing.T) {
	route := wrap(newGuard(t, memlock.New(), withRecords()), writeAndPanic)
	got := fetchAsBrowser(t, (*httptest.Server).Start, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Set("Idempotency-Key", "k")
		route.ServeHTTP(w, r)
	}))

	assert.Contains(t, got.Text, string(middleware.CutShort))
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

// sendOverPipe sends a request on a connection that has no buffer, and that cannot be reset. start is
// its first line.
func sendOverPipe(t *testing.T, route http.Handler, start, rest string) net.Conn {
	listener := pipeListener{conns: make(chan net.Conn)}
	srv := &http.Server{Handler: recoverAll(route)}
	go func() { _ = srv.Serve(listener) }()
	t.Cleanup(func() { _ = srv.Close() })

	client, server := net.Pipe()
	t.Cleanup(func() { _ = client.Close() })
	listener.conns <- server
	_, err := io.WriteString(client, start+"\r\nHost: test\r\nX-User-ID: u1\r\n"+rest)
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
			}), "POST / HTTP/1.1", "\r\n")

			synctest.Wait()
			requireFree(t, locks)

			<-ended
			assert.Equal(t, time.Second, time.Since(start), feature)
		})
	}
}

func readResponse(conn net.Conn) sitetest.Answer {
	return sitetest.Read(http.ReadResponse(bufio.NewReader(conn), nil))
}

func TestUploadCanFinishAfterTheReplacement(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := sendOverPipe(t, wrap(newGuard(t, memlock.New()), writeAndPanic), "POST / HTTP/1.1", "Content-Length: 1000000\r\n\r\n")
		requireDenial(t, readResponse(conn), 500, middleware.Failed)

		_, err := conn.Write(make([]byte, 1_000_000))
		assert.NoError(t, err, "On TCP, an early close causes a reset, which can destroy the denial.")

		time.Sleep(2 * time.Second) // net/http also pauses after an unread upload.
	})
}

func TestPartThatWouldLookWholeIsReplaced(t *testing.T) {
	for start, handler := range map[string]http.HandlerFunc{
		"POST / HTTP/1.0": writeAndPanic,
		"POST / HTTP/1.1": steps(setsHeader("Transfer-Encoding", "identity"), writeAndPanic),
	} {
		synctest.Test(t, func(t *testing.T) {
			conn := sendOverPipe(t, wrap(newGuard(t, memlock.New()), handler), start, "\r\n")
			requireDenial(t, readResponse(conn), 500, middleware.Failed)
		})
	}
}

func TestReplacementForHEADHasNoBody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		deny := func(w http.ResponseWriter, _ *http.Request, d middleware.Denial) { http.Error(w, "sorry", d.Status) }
		conn := sendOverPipe(t, wrap(newGuard(t, memlock.New(), middleware.WithDeny(deny)), aborts), "HEAD / HTTP/1.1", "\r\n")

		received, _ := io.ReadAll(conn)
		assert.Contains(t, string(received), "HTTP/1.1 500 ")
		assert.NotContains(t, string(received), "sorry")
	})
}
