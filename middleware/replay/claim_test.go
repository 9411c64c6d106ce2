package replay_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// afterLookupRecorder calls do after the first lookup.
type afterLookupRecorder struct {
	middleware.Recorder
	first atomic.Bool
	do    func()
}

func (m *afterLookupRecorder) Replay(w http.ResponseWriter, r *http.Request, e middleware.Entry) error {
	err := m.Recorder.Replay(w, r, e)
	if m.first.CompareAndSwap(false, true) {
		m.do()
	}
	return err
}

// The client receives only the replayed response.
func TestRecordWrittenBetweenLookupAndClaimIsReplayed(t *testing.T) {
	for _, joined := range []bool{false, true} {
		t.Run(fmt.Sprint("join=", joined), func(t *testing.T) {
			eachProtocol(t, func(t *testing.T, p setup) {
				if joined {
					p.guard = append(p.guard, middleware.WithJoin(join.New(nil)))
				}
				p.handler = counting()
				recorder := &afterLookupRecorder{Recorder: replay.New(nil, time.Minute)}
				p.recorder = recorder
				s := serve(t, p)
				recorder.do = func() { s.get(key("k")) }

				a := s.get(key("k"))
				require.True(t, a.replayed())
				require.Equal(t, "run 1 of ", a.Text)
				require.Empty(t, a.Header.Get(middleware.RoleHeader))
				s.requireRuns(1)
			})
		})
	}
}

func TestAbortedReplayDuringClaimIsReported(t *testing.T) {
	recorder := &afterLookupRecorder{Recorder: replay.New(nil, time.Minute)}
	s := serve(t, setup{
		recorder: recorder,
		handler: func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprint(w, "one ")
			_ = http.NewResponseController(w).Flush()
			fmt.Fprint(w, "two")
		},
		outside: func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.Header.Get("X-Stainless-Fails") != "" {
					w = failingWriter{w, new(atomic.Int32)}
				}
				next.ServeHTTP(w, r)
			})
		},
	})
	recorder.do = func() { s.get(key("k")) }

	a := s.send(key("k"), set("X-Stainless-Fails", "yes")) // The fingerprint ignores this header.
	require.Error(t, a.Err, "the client must see that the response is incomplete")
	require.ErrorIs(t, guardtest.Await[lock.Replayed](t, &s.seen).Err, middleware.ErrBrokenOff)
	s.requireRuns(1)
}

// claimHookRecorder calls before and after around each Claim.
type claimHookRecorder struct {
	middleware.Recorder
	before, after func(*http.Request)
}

func (c *claimHookRecorder) Claim(w http.ResponseWriter, r *http.Request, e middleware.Entry, fence uint64) (middleware.Claim, error) {
	c.before(r)
	defer c.after(r)
	return c.Recorder.Claim(w, r, e, fence)
}

// The request leaves no record, because its handler cannot have had any effect.
func TestDisconnectBeforeTheHandlerStartsAllowsARetry(t *testing.T) {
	for _, joined := range []bool{false, true} {
		for _, detach := range []time.Duration{0, time.Minute} {
			for _, late := range []bool{false, true} {
				t.Run(fmt.Sprintf("join=%v/detach=%v/late=%v", joined, detach, late), func(t *testing.T) {
					ctx, leave := context.WithCancel(t.Context())
					gone := make(chan struct{})
					nothing := func(*http.Request) {}
					disconnect := func(r *http.Request) {
						leave()
						<-gone
						if detach == 0 {
							<-r.Context().Done() // With join, the shared context is cancelled after the client's context.
						}
					}

					recorder := &claimHookRecorder{replay.New(nil, time.Minute, replay.WithDetach(detach)), disconnect, nothing}
					if late {
						recorder.before, recorder.after = recorder.after, recorder.before
					}

					p := setup{handler: counting(), recorder: recorder}
					if joined {
						p.guard = append(p.guard, middleware.WithJoin(join.New(nil)))
					}
					p.outside = func(next http.Handler) http.Handler {
						return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
							defer context.AfterFunc(r.Context(), sync.OnceFunc(func() { close(gone) }))()
							next.ServeHTTP(w, r)
						})
					}
					s := serve(t, p)

					require.Error(t, s.send(key("k"), in(ctx)).Err)
					s.free()

					recorder.before, recorder.after = nothing, nothing
					a := s.get(key("k"))
					require.Equal(t, http.StatusOK, a.StatusCode, a.Text)
					if !joined && detach == 0 {
						require.False(t, a.replayed())
					}
					s.requireRuns(1)
				})
			}
		}
	}
}

func TestRetryThatCannotJoinIsRejectedAsInProgress(t *testing.T) {
	locks, server := openLocks(t)
	gate := guardtest.NewGate()
	defer gate.Open()
	p := setup{locks: locks, handler: gate.Before(guardtest.Nothing)}
	p.guard = []middleware.Option{middleware.WithJoin(join.New(nil)), middleware.WithWait(100 * time.Millisecond)}
	s := serve(t, p)

	first := make(chan answer, 1)
	go func() { first <- s.send(key("k")) }()
	<-gate.Begun

	p.locks = sitetest.OpenLocks(t, server)
	p.guard[0] = middleware.WithJoin(join.New(nil))
	other := serve(t, p)
	requireDenied(t, other.get(key("k")), http.StatusConflict, middleware.InProgress, false)

	gate.Open()
	require.Equal(t, http.StatusOK, (<-first).StatusCode)
	require.True(t, other.get(key("k")).replayed())
}

// The Recorder cannot see what a handler writes to a hijacked connection.
func TestHijackedConnectionLeavesOutcomeUnknown(t *testing.T) {
	all := replay.WithStorable(func(replay.Response) bool { return true })
	for name, handler := range map[string]http.HandlerFunc{
		"hijacked": func(w http.ResponseWriter, _ *http.Request) {
			conn, _, err := http.NewResponseController(w).Hijack()
			if err != nil {
				return
			}
			defer conn.Close()
			fmt.Fprint(conn, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok")
		},
		"switched": func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusSwitchingProtocols) },
	} {
		for _, opts := range [][]replay.Option{nil, {all}} {
			s := serve(t, setup{handler: handler, opts: opts})

			s.send(key("k"))
			s.free()
			requireDenied(t, s.get(key("k")), http.StatusConflict, middleware.OutcomeUnknown, true)
			require.Equal(t, 1, int(s.runs.Load()), name)
		}
	}
}

// The outcome stays unknown until the record expires.
func TestPanickingHookLeavesOutcomeUnknown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		panics := func(replay.Response) bool { panic(http.ErrAbortHandler) }
		for name, opt := range map[string]replay.Option{"storable": replay.WithStorable(panics), "complete": replay.WithComplete(panics)} {
			s := serve(t, setup{recorder: replay.New(nil, time.Second, opt), handler: counting()})
			s.send(key("k"))
			s.free()
			requireDenied(t, s.get(key("k")), http.StatusConflict, middleware.OutcomeUnknown, true)

			time.Sleep(time.Second + time.Millisecond)
			s.send(key("k"))
			require.EqualValues(t, 2, s.runs.Load(), name)
		}
	})
}

// failingWriter fails only the second of all writes.
type failingWriter struct {
	http.ResponseWriter
	writes *atomic.Int32
}

func (f failingWriter) Unwrap() http.ResponseWriter { return f.ResponseWriter }

func (f failingWriter) Write(p []byte) (int, error) {
	if f.writes.Add(1) == 2 {
		return 0, errors.New("it is full")
	}
	return f.ResponseWriter.Write(p)
}

// If a failed write stops the handler, the partial response is not replayed. A handler that is
// detached or has not flushed does not see the error, and writes the whole response.
func TestFailedWrites(t *testing.T) {
	replayed := func(a answer) {
		require.True(t, a.replayed())
		require.Equal(t, "one two three", a.Text)
	}

	for name, tt := range map[string]struct {
		changes []change
		detach  time.Duration
		flushes bool
		check   func(a answer)
	}{
		"keyed":     {[]change{key("k")}, 0, true, func(a answer) { requireDenied(t, a, http.StatusConflict, middleware.CutShort, true) }},
		"unkeyed":   {nil, 0, true, func(a answer) { require.False(t, a.replayed()) }},
		"detached":  {[]change{key("k")}, time.Minute, true, replayed},
		"unflushed": {nil, 0, false, replayed},
	} {
		t.Run(name, func(t *testing.T) {
			s := serve(t, setup{
				opts: []replay.Option{replay.WithDetach(tt.detach), replay.WithUnkeyed(time.Minute)},
				outside: func(next http.Handler) http.Handler {
					var writes atomic.Int32
					return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { next.ServeHTTP(failingWriter{w, &writes}, r) })
				},
				handler: func(w http.ResponseWriter, _ *http.Request) {
					for _, text := range []string{"one ", "two ", "three"} {
						if _, err := fmt.Fprint(w, text); err != nil {
							return
						}
						if tt.flushes {
							_ = http.NewResponseController(w).Flush()
						}
					}
				},
			})

			first := s.send(tt.changes...)
			if tt.flushes {
				require.Equal(t, tt.detach > 0, first.Err != nil, "the response must be aborted only if the handler did not see the write error")
			} else {
				require.NoError(t, first.Err)
				require.Equal(t, http.StatusInternalServerError, first.StatusCode)
				require.Contains(t, first.Text, `"reason":"failed"`)
			}
			tt.check(s.send(tt.changes...))
		})
	}
}

// serveInterrupting starts n sites that share one Redis. A newer request interrupts older ones.
func serveInterrupting(t *testing.T, server *redistest.Server, n int, handler http.HandlerFunc) (pods []*site) {
	for range n {
		locks := sitetest.OpenLocks(t, server)
		pods = append(pods, serve(t, setup{
			locks:   locks,
			handler: handler,
			guard:   []middleware.Option{middleware.WithInterrupt(patience), middleware.WithJoin(join.New(locks))},
		}))
	}
	return pods
}

// This holds even if the retry cannot join the first attempt's response.
func TestRetryDoesNotInterruptItsFirstAttempt(t *testing.T) {
	begun, end := make(chan struct{}), make(chan struct{})
	pods := serveInterrupting(t, redistest.Start(t), 2, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Cache-Control", "no-store")
		_, _ = io.WriteString(w, "pa")
		_ = http.NewResponseController(w).Flush()
		close(begun)
		select {
		case <-end:
			_, _ = io.WriteString(w, "id")
		case <-r.Context().Done():
		}
	})
	finish := sync.OnceFunc(func() { close(end) })
	t.Cleanup(finish)

	answers := make(chan answer, 3)
	go func() { answers <- pods[0].send(key("k")) }()
	<-begun

	for _, p := range pods {
		before := p.acquires.Load()
		go func() { answers <- p.send(key("k")) }()
		require.Eventually(t, func() bool { return p.acquires.Load() > before }, patience, time.Millisecond)
	}

	finish()
	for range 3 {
		a := <-answers
		require.NoError(t, a.Err)
		require.Equal(t, "paid", a.Text)
	}
}

// A retry that will not run interrupts neither the holder nor a newer waiting request.
func TestRejectedRetryInterruptsNoRequest(t *testing.T) {
	begun, interrupted, stops := make(chan string, 3), make(chan struct{}), make(chan struct{})
	pods := serveInterrupting(t, redistest.Start(t), 2, func(w http.ResponseWriter, r *http.Request) {
		begun <- r.Header.Get("Idempotency-Key")
		if r.Header.Get("Idempotency-Key") == "a" {
			<-r.Context().Done()
			close(interrupted)
			<-stops
			return
		}
		_, _ = io.WriteString(w, "answered")
	})
	stop := sync.OnceFunc(func() { close(stops) })
	t.Cleanup(stop)

	answers := map[string]chan answer{"a": make(chan answer, 1), "b": make(chan answer, 1), "again": make(chan answer, 1)}
	go func() { answers["a"] <- pods[0].send(key("a")) }()
	require.Equal(t, "a", <-begun)
	go func() { answers["b"] <- pods[1].send(key("b")) }()
	<-interrupted // Request b is now waiting.

	go func() { answers["again"] <- pods[0].send(key("a")) }()
	select {
	case a := <-answers["b"]:
		require.Fail(t, "request b did not wait", a.Text)
	case <-time.After(100 * time.Millisecond):
	}

	stop()
	requireDenied(t, <-answers["a"], http.StatusConflict, middleware.Interrupted, true)
	b := <-answers["b"]
	require.NoError(t, b.Err)
	require.Equal(t, "answered", b.Text)
	require.Equal(t, http.StatusConflict, (<-answers["again"]).StatusCode) // cut short, or interrupted if it could still join
}
