package middleware_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func init() { gin.SetMode(gin.TestMode) }

// flushOnly hides the connection from an http.ResponseController, because it has no Unwrap.
type flushOnly struct{ http.ResponseWriter }

func (w flushOnly) Flush() { flush(w.ResponseWriter) }

// mountings put a guarded handler behind outer middleware.
var mountings = map[string]func(*middleware.Guard, http.HandlerFunc) http.Handler{
	"bare": wrap,
	"recovery and wrapper": func(g *middleware.Guard, h http.HandlerFunc) http.Handler {
		return recoverAll(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { g.Serve(flushOnly{w}, r, h) }))
	},
	"gin recovery and wrapper": func(g *middleware.Guard, h http.HandlerFunc) http.Handler {
		router := gin.New()
		hide := func(c *gin.Context) { c.Writer = struct{ gin.ResponseWriter }{c.Writer} }
		router.POST("/", gin.RecoveryWithWriter(nil), hide, ginlock.Wrap(g), gin.WrapF(h))
		return router
	},
}

var features = map[string]func() middleware.Option{
	"lock":   func() middleware.Option { return middleware.WithWait(0) },
	"join":   func() middleware.Option { return middleware.WithJoin(join.New(nil)) },
	"replay": withRecords,
}

// eachMounting runs test for every mounting and feature.
func eachMounting(t *testing.T, h http.HandlerFunc, test func(*testing.T, http.Handler, *guardtest.Events)) {
	t.Parallel()
	for name, mount := range mountings {
		for feature, option := range features {
			t.Run(name+"/"+feature, func(t *testing.T) {
				t.Parallel()
				seen := new(guardtest.Events)
				g := newGuard(t, memlock.New(), option(), middleware.WithMaxHold(300*time.Millisecond), middleware.WithObserver(seen.Observe))
				test(t, mount(g, h), seen)
			})
		}
	}
}

func sendRaw(t *testing.T, srv *httptest.Server, proto, rest string) *net.TCPConn {
	conn, err := net.Dial("tcp", srv.Listener.Addr().String())
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	require.NoError(t, conn.SetDeadline(time.Now().Add(10*time.Second)))
	_, err = fmt.Fprintf(conn, "POST / %s\r\nHost: test\r\nX-User-ID: u1\r\n%s", proto, rest)
	require.NoError(t, err)
	return conn.(*net.TCPConn)
}

func requireAborted(t *testing.T, h http.Handler, seen *guardtest.Events) {
	for i, p := range protocols[:2] {
		assert.Error(t, fetch(serve(t, p, h)).Err, p.name)
		// The client can see the abort before the key is released.
		require.Eventually(t, func() bool { return len(guardtest.Of[lock.Released](seen)) > i }, 10*time.Second, time.Millisecond)
	}
	_, err := io.ReadAll(sendRaw(t, serve(t, http1, h), "HTTP/1.0", "\r\n"))
	assert.ErrorIs(t, err, syscall.ECONNRESET, "HTTP/1.0")
}

func writeRowAndWait(w http.ResponseWriter, r *http.Request) {
	write(w, "row\n")
	flush(w)
	<-r.Context().Done()
}

func TestStoppedResponseIsAborted(t *testing.T) { eachMounting(t, writeRowAndWait, requireAborted) }

func TestResponseIsAbortedAfterPanic(t *testing.T) {
	eachMounting(t, func(w http.ResponseWriter, _ *http.Request) {
		write(w, "row\n")
		flush(w)
		panic(http.ErrAbortHandler)
	}, requireAborted)
}

func TestUnreachableConnectionWarnsOnce(t *testing.T) {
	var seen guardtest.Events
	g := newGuard(t, memlock.New(), middleware.WithMaxHold(time.Millisecond), middleware.WithObserver(seen.Observe))
	srv := serve(t, http1, http.TimeoutHandler(wrap(g, writeRowAndWait), time.Minute, ""))
	for range 2 {
		_, err := srv.Client().Do(request(t, http.MethodPost, srv.URL))
		require.Error(t, err)
	}
	warnings := guardtest.Of[lock.Degraded](&seen)
	require.Len(t, warnings, 1)
	assert.ErrorContains(t, warnings[0].Err, "Unwrap")
	assert.ErrorContains(t, warnings[0].Err, "timeout middleware must never be inside")
}

// stalledUpload has no declared length, so join and replay leave the body to the handler.
const stalledUpload = "Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n"

func readBody(_ http.ResponseWriter, r *http.Request) { _, _ = io.Copy(io.Discard, r.Body) }

func requireStatus(t *testing.T, conn net.Conn, status int) {
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	require.NoError(t, err)
	defer resp.Body.Close()
	require.Equal(t, status, resp.StatusCode)
}

func TestStalledUploadGets504(t *testing.T) {
	t.Parallel()
	for name, h := range map[string]http.HandlerFunc{
		"handler reads":  readBody,
		"handler closes": func(_ http.ResponseWriter, r *http.Request) { _ = r.Body.Close() },
		"handler waits":  func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() },
	} {
		t.Run(name, func(t *testing.T) {
			eachMounting(t, h, func(t *testing.T, h http.Handler, _ *guardtest.Events) {
				requireStatus(t, sendRaw(t, serve(t, http1, h), "HTTP/1.1", stalledUpload), http.StatusGatewayTimeout)
			})
		})
	}

	t.Run("nested guard", func(t *testing.T) {
		locks := memlock.New()
		inner := wrap(newGuard(t, locks, middleware.WithMaxHold(time.Millisecond)), readBody)
		srv := guarded(t, http1, newGuard(t, locks), inner.ServeHTTP)
		requireStatus(t, sendRaw(t, srv, "HTTP/1.1", stalledUpload), http.StatusGatewayTimeout)
	})

	t.Run("HTTP2", func(t *testing.T) {
		srv := guarded(t, protocols[1], newGuard(t, memlock.New(), middleware.WithMaxHold(time.Millisecond)), readBody)
		srv.Client().Timeout = 10 * time.Second
		resp := mustFetch(t, srv, func(r *http.Request) { r.Body, _ = io.Pipe() })
		assert.Equal(t, http.StatusGatewayTimeout, resp.StatusCode)
	})
}

func TestInterruptEndsStalledUpload(t *testing.T) {
	t.Parallel()
	var seen guardtest.Events
	g := newGuard(t, memlock.New(), middleware.WithObserver(seen.Observe))
	conn := sendRaw(t, guarded(t, http1, g, readBody), "HTTP/1.1", "Content-Length: 100\r\n\r\nx")
	guardtest.Await[lock.Acquired](t, &seen)
	_, err := g.Interrupt(t.Context(), "u1")
	require.NoError(t, err)
	requireStatus(t, conn, http.StatusConflict)
}

func TestSlowHandlerKeepsItsConnection(t *testing.T) {
	for name, mount := range mountings {
		for feature, option := range features {
			t.Run(name+"/"+feature, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					g := newGuard(t, memlock.New(), option(), middleware.WithMaxHold(time.Second), middleware.WithObserver(new(guardtest.Events).Observe))
					srv := serve(t, http1, mount(g, func(w http.ResponseWriter, r *http.Request) {
						readBody(w, r)
						time.Sleep(time.Minute)
					}))

					resp := mustFetch(t, srv, func(r *http.Request) { r.Body = io.NopCloser(strings.NewReader("body")) })
					assert.Equal(t, http.StatusGatewayTimeout, resp.StatusCode)
					assert.False(t, resp.Close)
				})
			})
		}
	}
}

func writeUntilError(w http.ResponseWriter, _ *http.Request) {
	for block := make([]byte, 64<<10); ; {
		if _, err := w.Write(block); err != nil {
			return
		}
	}
}

func TestStalledDownloadReleasesKey(t *testing.T) {
	t.Parallel()

	// Closing one direction cancels the request's context before WithMaxHold can.
	for _, halfClose := range []bool{false, true} {
		t.Run(fmt.Sprint("halfClose=", halfClose), func(t *testing.T) {
			eachMounting(t, writeUntilError, func(t *testing.T, h http.Handler, seen *guardtest.Events) {
				conn := sendRaw(t, serve(t, http1, h), "HTTP/1.1", "\r\n")
				guardtest.Await[lock.Acquired](t, seen)

				if halfClose {
					require.NoError(t, conn.CloseWrite())
				}
				guardtest.Await[lock.Released](t, seen)
			})
		})
	}
}

func TestStalledFollowerReleasesKey(t *testing.T) {
	t.Parallel()

	var seen guardtest.Events
	g := newGuard(t, memlock.New(), middleware.WithJoin(join.New(nil)), middleware.WithMaxHold(time.Minute), middleware.WithObserver(seen.Observe))
	joined := make(chan struct{})
	srv := guarded(t, http1, g, func(w http.ResponseWriter, r *http.Request) {
		flush(w)
		<-joined
		writeUntilError(w, r)
	})

	for range 2 {
		_, err := sendRaw(t, srv, "HTTP/1.1", "\r\n").Read(make([]byte, 1))
		assert.NoError(t, err)
	}

	close(joined)
	_, err := g.Interrupt(t.Context(), "u1")
	require.NoError(t, err)
	guardtest.Await[lock.Released](t, &seen)
}

// httputil.ReverseProxy can read the body once more after its response has started. An error
// then ends the upstream's stream.
func TestFinishedBodyStaysAtEOFAfterAFlush(t *testing.T) {
	t.Parallel()

	for name, option := range map[string]middleware.Option{"unbuffered": middleware.WithWait(0), "buffered": middleware.WithJoin(join.New(nil))} {
		lastRead := make(chan error, 1)
		srv := guarded(t, http1, newGuard(t, memlock.New(), option), func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.CopyN(io.Discard, r.Body, r.ContentLength)
			flush(w)
			_, err := r.Body.Read(make([]byte, 1))
			lastRead <- err
		})

		sendRaw(t, srv, "HTTP/1.1", "Content-Length: 4\r\n\r\nbody")
		assert.Equal(t, io.EOF, <-lastRead, name)
	}
}

// A breakRecorder records when the guard first breaks the connection.
type breakRecorder struct {
	*httptest.ResponseRecorder
	broken chan time.Time
}

func (w breakRecorder) SetWriteDeadline(deadline time.Time) error {
	if !deadline.IsZero() && deadline.Before(time.Now()) && len(w.broken) == 0 {
		w.broken <- time.Now()
	}
	return nil
}

func TestStreamIsAbortedAfterAPauseWithoutTheKey(t *testing.T) {
	for _, setUp := range []string{"plain", "join", "nested"} {
		for _, panics := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/panics=%v", setUp, panics), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					locks := memlock.New()
					g := newGuard(t, locks)
					var h http.HandlerFunc = func(w http.ResponseWriter, r *http.Request) {
						w.Header().Set("Content-Type", "text/event-stream")
						<-r.Context().Done()
						write(w, "event: stopped\ndata: {}\n\n")
						flush(w)
						if panics {
							panic(http.ErrAbortHandler)
						}
					}

					switch setUp {
					case "join":
						g = newGuard(t, locks, middleware.WithJoin(join.New(nil)))
					case "nested":
						h = wrap(newGuard(t, locks), h).ServeHTTP
					}

					w := breakRecorder{httptest.NewRecorder(), make(chan time.Time, 1)}
					r := request(t, http.MethodPost, "/")
					go recoverAll(wrap(g, h)).ServeHTTP(w, r)
					synctest.Wait()

					stopped := time.Now()
					_, err := g.Interrupt(t.Context(), "u1")
					require.NoError(t, err)
					synctest.Wait()

					assert.True(t, g.Serve(httptest.NewRecorder(), request(t, http.MethodPost, "/"), http.HandlerFunc(nothing)))
					assert.Zero(t, time.Since(stopped), "wait of the next request")
					assert.Equal(t, 100*time.Millisecond, (<-w.broken).Sub(stopped))
					assert.Contains(t, w.Body.String(), "event: stopped")
				})
			})
		}
	}
}
