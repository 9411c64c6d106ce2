package middleware_test

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/resume"
)

// These tests run the guard behind timeout middleware. internal/e2e/timeouts adds load and the real go-zero.

const outerTimeout = 3 * time.Second

func eachTimeoutKind(t *testing.T, test func(*testing.T, sitetest.TimeoutKind)) {
	for _, kind := range []sitetest.TimeoutKind{sitetest.Embedding, sitetest.Unwrapping, sitetest.Private} {
		t.Run(string(kind), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				defer time.Sleep(time.Hour) // The guard can outlive its response.
				test(t, kind)
			})
		})
	}
}

// A serverSpy counts the calls that pass timeout middleware.
type serverSpy struct{ hijacks, flushes atomic.Int32 }

func (s *serverSpy) watch(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { next.ServeHTTP(spiedWriter{w, s}, r) })
}

type spiedWriter struct {
	http.ResponseWriter
	spy *serverSpy
}

func (w spiedWriter) Flush() {
	w.spy.flushes.Add(1)
	flush(w.ResponseWriter)
}

func (w spiedWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	w.spy.hijacks.Add(1)
	return http.NewResponseController(w.ResponseWriter).Hijack()
}

func sleeps(d time.Duration) step { return func(http.ResponseWriter, *http.Request) { time.Sleep(d) } }

// serveWithNext also serves the slow, unguarded route of requireNextResponse.
func serveWithNext(t *testing.T, route http.Handler) *httptest.Server {
	mux := http.NewServeMux()
	mux.Handle("/", route)
	mux.Handle("/next", steps(sleeps(time.Minute), writes("next")))
	return serve(t, http1, mux)
}

// requireNextResponse checks that the next request on the client's connection gets its own response.
func requireNextResponse(t *testing.T, srv *httptest.Server) {
	t.Helper()
	require.Equal(t, "next", mustFetch(t, srv, sitetest.Path("/next")).Text)
}

// A hijack could overlap the end of the response, and net/http would then give one buffer to two clients.
func TestRollbackOnASecondGoroutineIsAbortedWithoutAHijack(t *testing.T) {
	for _, proto := range []string{"HTTP/1.0", "HTTP/1.1"} {
		var spy serverSpy
		var seen guardtest.Events
		route := wrap(newGuard(t, memlock.New(), middleware.WithObserver(seen.Observe)), steps(writes("paid"), aborts))
		srv := serve(t, http1, spy.watch(sitetest.Timeout(sitetest.Private, time.Hour, route)))

		received, err := io.ReadAll(sendRaw(t, srv, proto, "Connection: close\r\n\r\n"))
		assert.Error(t, err, proto)
		assert.Empty(t, string(received), proto)
		assert.Zero(t, spy.hijacks.Load(), proto)
		assert.Empty(t, seen.Problems(), proto)
	}
}

func TestAbortKeepsTheResponseThatTimeoutMiddlewareIsSending(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		defer time.Sleep(time.Hour)
		g := newGuard(t, memlock.New(), middleware.WithDetach(time.Minute))
		route := sitetest.Timeout(sitetest.Private, outerTimeout, wrap(g, steps(sleeps(outerTimeout+time.Second), writes("paid"))))
		slowAccessLog := sleeps(2 * time.Second)
		srv := serve(t, http1, steps(route.ServeHTTP, slowAccessLog))

		assert.Equal(t, sitetest.TimedOut, mustFetch(t, srv).Text)
	})
}

func TestRollbackAfterATimeoutBreaksASuccessThatHasBegun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		defer time.Sleep(time.Hour)
		rollBack := steps(writes("paid"), flushes, writes("thanks"), sleeps(outerTimeout+time.Second), aborts)
		route := sitetest.Timeout(sitetest.Private, outerTimeout, wrap(newGuard(t, memlock.New()), rollBack))
		slowAccessLog := sleeps(2 * time.Second)

		assert.Error(t, fetch(serve(t, http1, steps(route.ServeHTTP, slowAccessLog))).Err)
	})
}

func TestRollbackOfARebuiltRequestIsAborted(t *testing.T) {
	eachTimeoutKind(t, func(t *testing.T, kind sitetest.TimeoutKind) {
		route := wrap(newGuard(t, memlock.New()), steps(writes("paid"), sleeps(2*time.Second), aborts))
		rebuild := func(w http.ResponseWriter, r *http.Request) {
			ctx, cancel := context.WithTimeout(r.Context(), time.Second)
			defer cancel()
			route.ServeHTTP(w, request(t, http.MethodPost, "/").WithContext(ctx))
		}

		assert.Error(t, fetch(serve(t, http1, sitetest.Timeout(kind, outerTimeout, steps(rebuild)))).Err)
	})
}

// servePooled gives route and the route of requireNextResponse one writer, as the pools of gin and
// gzhttp can. It closes reused when the next request has that writer.
func servePooled(t *testing.T, route http.Handler, reused chan<- struct{}) *httptest.Server {
	pooled := new(otherWriter)
	mux := http.NewServeMux()
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		pooled.ResponseWriter = w
		route.ServeHTTP(pooled, r)
	})
	mux.HandleFunc("/next", func(w http.ResponseWriter, _ *http.Request) {
		synctest.Wait()
		pooled.ResponseWriter = w
		write(w, "next")
		close(reused)
		synctest.Wait()
	})
	return serve(t, http1, mux)
}

func TestLateAbortLeavesTheNextUserOfAPooledWriterAlone(t *testing.T) {
	eachTimeoutKind(t, func(t *testing.T, kind sitetest.TimeoutKind) {
		reused := make(chan struct{})
		route := wrap(newGuard(t, memlock.New()), func(w http.ResponseWriter, _ *http.Request) {
			<-reused
			write(w, "paid")
			panic(http.ErrAbortHandler)
		})
		srv := servePooled(t, sitetest.Timeout(kind, outerTimeout, route), reused)

		assert.Equal(t, sitetest.TimedOut, mustFetch(t, srv).Text)
		requireNextResponse(t, srv)
	})
}

func TestWriteAfterADisconnectLeavesTheNextUserOfAPooledWriterAlone(t *testing.T) {
	eachTimeoutKind(t, func(t *testing.T, kind sitetest.TimeoutKind) {
		reused := make(chan struct{})
		route := wrap(newGuard(t, memlock.New(), middleware.WithDetach(time.Minute)), func(w http.ResponseWriter, _ *http.Request) {
			<-reused
			write(w, "paid")
		})
		srv := servePooled(t, sitetest.Timeout(kind, outerTimeout, route), reused)

		impatient, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.Error(t, fetch(srv, sitetest.Context(impatient)).Err)
		requireNextResponse(t, srv)
	})
}

func TestWriteAfterATimeoutLeavesTheNextRequestAlone(t *testing.T) {
	eachTimeoutKind(t, func(t *testing.T, kind sitetest.TimeoutKind) {
		g := newGuard(t, memlock.New(), middleware.WithDetach(time.Minute))
		route := wrap(g, steps(sleeps(2*outerTimeout), writes("paid")))
		srv := serveWithNext(t, sitetest.Timeout(kind, outerTimeout, route))

		assert.Equal(t, sitetest.TimedOut, mustFetch(t, srv).Text)
		requireNextResponse(t, srv)
	})
}

func TestLateWriteIsRefusedIfTheGuardDelaysOrWrites(t *testing.T) {
	immediately := middleware.WithDetach(0)
	limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Requests(10, time.Hour)} }

	for name, tt := range map[string]struct {
		opts    guardOptions
		refused bool
	}{
		"as without a guard": {guardOptions{immediately}, false},
		"default delay":      {nil, true},
		"WithDetach":         {guardOptions{middleware.WithDetach(time.Minute)}, true},
		"record":             {guardOptions{immediately, withRecords()}, true},
		"log":                {guardOptions{immediately, middleware.WithResume(attachedResumer{resume.New(nil)}, user)}, true},
		"quota":              {guardOptions{immediately, middleware.WithQuota(quota.New(nil, user, limits))}, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				defer time.Sleep(time.Hour)
				route := wrap(newGuard(t, memlock.New(), tt.opts...), steps(sleeps(2*outerTimeout), writes("late")))
				received := make(chan string, 1)
				logBody := func(w http.ResponseWriter, r *http.Request) {
					logged := bodyLogger{privateWriter{w}, new(strings.Builder)}
					defer func() { received <- logged.body.String() }()
					route.ServeHTTP(logged, r)
				}

				mustFetch(t, serve(t, http1, http.TimeoutHandler(steps(logBody), outerTimeout, "")))
				assert.Equal(t, tt.refused, <-received != "late")
			})
		})
	}
}

// An attachedResumer lets no handler continue after a disconnect.
type attachedResumer struct{ middleware.Resumer }

func (attachedResumer) Detach() time.Duration { return 0 }

// A bodyLogger hides the writer of the timeout, so the guard must assume that a late call is unsafe.
type bodyLogger struct {
	privateWriter
	body *strings.Builder
}

func (w bodyLogger) Write(p []byte) (int, error) {
	w.body.Write(p)
	return w.privateWriter.Write(p)
}

func TestTimeoutDuringAReplacementSendsNoDenialToTheNextRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// The channel orders the guard's reads before the timeout, which the fake clock does not do for the race detector.
		denying := make(chan struct{})
		slowDeny := func(w http.ResponseWriter, r *http.Request, d middleware.Denial) {
			close(denying)
			time.Sleep(time.Second)
			middleware.ProblemJSON(w, r, d)
		}
		route := recoverAll(wrap(newGuard(t, memlock.New(), middleware.WithDeny(slowDeny)), steps(aborts)))
		srv := serveWithNext(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			go route.ServeHTTP(w, r.WithContext(r.Context()))
			<-denying
			write(w, sitetest.TimedOut)
		}))
		defer time.Sleep(time.Hour)

		assert.Equal(t, sitetest.TimedOut, mustFetch(t, srv).Text)
		requireNextResponse(t, srv)
	})
}

var slowStream = steps(setsHeader("Content-Type", "text/event-stream"), writes("data: 1\n\n"), flushes, sleeps(10*time.Minute))

func TestFollowerFlushesNoErrorEventAtATimeout(t *testing.T) {
	for name, tt := range map[string]struct {
		run     func(func())
		flushes int32
	}{
		"second goroutine":   {func(f func()) { go f() }, 1},
		"server's goroutine": {func(f func()) { f() }, 2},
	} {
		synctest.Test(t, func(t *testing.T) {
			defer time.Sleep(time.Hour)
			route := wrap(newGuard(t, memlock.New(), middleware.WithJoin(join.New(nil))), slowStream)
			go fetch(serve(t, http1, route))
			synctest.Wait()

			// This middleware has not yet reacted to its timeout when the guard does.
			var spy serverSpy
			fetch(serve(t, http1, spy.watch(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				ctx, cancel := context.WithTimeout(r.Context(), outerTimeout)
				defer cancel()

				done := make(chan struct{})
				tt.run(func() {
					defer close(done)
					recoverAll(route).ServeHTTP(privateWriter{w}, r.WithContext(ctx))
				})
				<-done
			}))))
			assert.Equal(t, tt.flushes, spy.flushes.Load(), name)
		})
	}
}

type privateWriter struct{ w http.ResponseWriter }

func (p privateWriter) Header() http.Header         { return p.w.Header() }
func (p privateWriter) WriteHeader(status int)      { p.w.WriteHeader(status) }
func (p privateWriter) Write(b []byte) (int, error) { return p.w.Write(b) }
func (p privateWriter) Flush()                      { flush(p.w) }

func TestFinishedResponseIsNotFlushed(t *testing.T) {
	for feature, option := range features {
		t.Run(feature, func(t *testing.T) {
			eachTimeoutKind(t, func(t *testing.T, kind sitetest.TimeoutKind) {
				var spy serverSpy
				g := newGuard(t, memlock.New(), option(), middleware.WithDetach(time.Minute))
				route := wrap(g, steps(sleeps(2*time.Second), flushes))
				srv := serve(t, http1, spy.watch(sitetest.Timeout(kind, outerTimeout, route)))

				impatient, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				fetch(srv, sitetest.Context(impatient))
				time.Sleep(time.Minute)
				assert.Zero(t, spy.flushes.Load())
			})
		})
	}
}

func TestLateResumeSetsNoDeadlineForTheNextRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		defer time.Sleep(time.Hour)
		g := newGuard(t, memlock.New(), middleware.WithResume(resume.New(nil), user))
		go send(t, g, slowStream)
		synctest.Wait()
		srv := serveWithNext(t, sitetest.Timeout(sitetest.Unwrapping, outerTimeout, steps(sleeps(2*outerTimeout), g.Resume)))

		assert.Equal(t, sitetest.TimedOut, mustFetch(t, srv).Text)
		requireNextResponse(t, srv)
	})
}

// A stalledWriter blocks each write until it gets a deadline.
type stalledWriter struct {
	*httptest.ResponseRecorder
	server  http.ResponseWriter
	stalled context.Context
	unblock context.CancelFunc
}

func (w stalledWriter) Unwrap() http.ResponseWriter { return w.server }

func (w stalledWriter) SetWriteDeadline(time.Time) error {
	w.unblock()
	return nil
}

func (w stalledWriter) Write([]byte) (int, error) {
	<-w.stalled.Done()
	return 0, io.ErrClosedPipe
}

func TestStalledFollowerIsUnblockedAfterTheMiddlewareHasReturned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		defer time.Sleep(time.Hour)
		route := recoverAll(wrap(newGuard(t, memlock.New(), middleware.WithJoin(join.New(nil))), slowStream))
		go fetch(serve(t, http1, route))
		synctest.Wait()

		stalled, unblock := context.WithCancel(t.Context())
		defer unblock()
		follower, cancel := context.WithCancel(t.Context())
		fetch(serve(t, http1, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Connection", "close") // A stalled connection serves no next request either.
			go route.ServeHTTP(stalledWriter{httptest.NewRecorder(), w, stalled, unblock}, r.WithContext(follower))
			synctest.Wait()
		})))

		cancel()
		time.Sleep(time.Second)
		assert.Error(t, stalled.Err())
	})
}

// net/http cannot send the middleware's response while the handler waits for the body.
func TestMaxHoldEndsAStalledUploadAfterATimeout(t *testing.T) {
	t.Parallel()
	var seen guardtest.Events
	g := newGuard(t, memlock.New(), middleware.WithMaxHold(300*time.Millisecond), middleware.WithObserver(seen.Observe))
	srv := serve(t, http1, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, timeOut := context.WithCancel(r.Context())
		defer timeOut()

		route := wrap(g, func(w http.ResponseWriter, r *http.Request) {
			time.AfterFunc(100*time.Millisecond, timeOut)
			readBody(w, r)
		})
		sitetest.Timeout(sitetest.Unwrapping, time.Hour, route).ServeHTTP(w, r.WithContext(ctx))
	}))

	sendRaw(t, srv, "HTTP/1.1", stalledUpload)
	guardtest.Await[lock.Released](t, &seen)
}

func TestOuterTimeoutWarnsOnlyIfTheWaitHasHarmedAHandler(t *testing.T) {
	worksFor := func(d time.Duration) step {
		return func(w http.ResponseWriter, r *http.Request) {
			if !base.Sleep(r.Context(), d) {
				w.WriteHeader(http.StatusInternalServerError)
			}
		}
	}

	const longWait, warning = outerTimeout - 200*time.Millisecond, "guard/short_deadline"
	for name, tt := range map[string]struct {
		wait    time.Duration
		handler http.HandlerFunc
		want    string
	}{
		"cancelled after a long wait":  {longWait, steps(worksFor(time.Second)), warning},
		"aborted after a long wait":    {longWait, steps(worksFor(time.Second), aborts), warning},
		"finished in time":             {longWait, steps(worksFor(time.Millisecond)), ""},
		"finished despite the timeout": {longWait, steps(sleeps(time.Second), writes("paid")), ""},
		"redirected after the timeout": {longWait, steps(sleeps(time.Second), setsStatus(http.StatusSeeOther)), ""},
		"too slow by itself":           {time.Second, steps(worksFor(time.Hour)), ""},
		"never started":                {time.Minute, nothing, ""},
	} {
		for feature, option := range features {
			synctest.Test(t, func(t *testing.T) {
				defer time.Sleep(time.Hour)
				var seen guardtest.Events
				locks := memlock.New()
				g := newGuard(t, locks, option(), middleware.WithWait(outerTimeout), middleware.WithObserver(seen.Observe))
				holder := hold(t, locks)
				time.AfterFunc(tt.wait, func() { _ = holder.Release(t.Context()) })

				ctx, cancel := context.WithTimeout(t.Context(), outerTimeout)
				defer cancel()
				r := request(t, http.MethodPost, "/").WithContext(ctx)
				r.Header.Set("Idempotency-Key", "k")
				recoverAll(wrap(g, tt.handler)).ServeHTTP(httptest.NewRecorder(), r)
				assert.Equal(t, tt.want, seen.Problems(), "%s, with %s", name, feature)
			})
		}
	}
}

func TestCancellationAfterALongWaitDoesNotWarnIfNoTimeoutHasHarmedTheHandler(t *testing.T) {
	failsWhenCancelled := func(w http.ResponseWriter, r *http.Request) {
		<-r.Context().Done()
		w.WriteHeader(http.StatusInternalServerError)
	}

	for name, tt := range map[string]struct {
		disconnectAfter time.Duration
		innerKeyIsBusy  bool
	}{
		"a disconnect":            {disconnectAfter: outerTimeout - 100*time.Millisecond},
		"an inner guard's denial": {disconnectAfter: time.Minute, innerKeyIsBusy: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			var seen guardtest.Events
			locks, innerLocks := memlock.New(), memlock.New()
			outer := newGuard(t, locks, middleware.WithWait(outerTimeout), middleware.WithObserver(seen.Observe))
			inner := wrap(newGuard(t, innerLocks), failsWhenCancelled)
			if tt.innerKeyIsBusy {
				defer hold(t, innerLocks).Release(t.Context())
			}

			holder := hold(t, locks)
			time.AfterFunc(outerTimeout-200*time.Millisecond, func() { _ = holder.Release(t.Context()) })
			ctx, disconnect := context.WithTimeout(t.Context(), outerTimeout)
			defer disconnect()
			time.AfterFunc(tt.disconnectAfter, disconnect)

			assert.True(t, outer.Serve(httptest.NewRecorder(), request(t, http.MethodPost, "/").WithContext(ctx), inner), name)
			assert.Empty(t, seen.Problems(), name)
		})
	}
}

func TestOuterTimeoutAfterASlowUploadDoesNotWarn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var seen guardtest.Events
		g := newGuard(t, memlock.New(), withRecords(), middleware.WithObserver(seen.Observe))
		body, upload := io.Pipe()
		time.AfterFunc(outerTimeout-time.Millisecond, func() {
			_, _ = io.WriteString(upload, "x")
			_ = upload.Close()
		})

		ctx, cancel := context.WithTimeout(t.Context(), outerTimeout)
		defer cancel()
		r := post(body).WithContext(ctx)
		r.Header.Set("Idempotency-Key", "k")
		assert.True(t, g.Serve(httptest.NewRecorder(), r, steps(sleeps(time.Second))))
		assert.Empty(t, seen.Problems())
	})
}
