package middleware_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/resume"
)

// A scriptedSharer records the work of each call. It returns the next entry of results as a
// follower's result. If results is empty, the request is the leader.
type scriptedSharer struct {
	works   []string
	results []error // results for followers; nil: a complete response
}

func (*scriptedSharer) Across() bool { return false }

func (s *scriptedSharer) Share(w http.ResponseWriter, r *http.Request, c middleware.Call) (bool, error) {
	s.works = append(s.works, c.Work)
	if len(s.results) == 0 {
		return true, c.Lead(w, r, nopRun{})
	}
	err := s.results[0]
	s.results = s.results[1:]
	if err == nil || err == middleware.ErrBrokenOff {
		c.Joined()
		_, _ = io.WriteString(w, "another's")
	}
	return false, err
}

type nopRun struct{}

func (nopRun) Except() []string { return nil }
func (nopRun) Started()         {}
func (nopRun) Recorded()        {}
func (nopRun) Stopped()         {}

// serveShared serves r with a guarded handler that echoes the request body.
func serveShared(t *testing.T, s middleware.Sharer, r *http.Request, opts ...middleware.Option) *httptest.ResponseRecorder {
	t.Helper()
	g, err := middleware.NewGuard(memlock.New(), user, append([]middleware.Option{middleware.WithJoin(s)}, opts...)...)
	require.NoError(t, err)
	w := httptest.NewRecorder()
	g.Serve(w, r, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(w, r.Body)
	}))
	return w
}

// The method, the headers and the body decide whether a request can share a response. The handler
// receives the whole body in every case.
func TestWhichRequestsMayShare(t *testing.T) {
	with := func(r *http.Request, name, value string) *http.Request {
		r.Header.Set(name, value)
		return r
	}
	method := func(m string) *http.Request {
		r := post(nil)
		r.Method = m
		return r
	}

	unknown := func(text string) *http.Request { return post(io.MultiReader(strings.NewReader(text))) }
	truncated := post(io.MultiReader(strings.NewReader("text"), failingReader{}))
	truncated.ContentLength = 10
	text := func() *http.Request { return post(strings.NewReader("text")) }
	interrupts := middleware.WithInterrupt(time.Second)
	small := middleware.WithMaxBody(4)

	tests := []struct {
		name   string
		r      *http.Request
		opt    middleware.Option
		shares bool
	}{
		{"body", post(strings.NewReader("text")), small, true},
		{"no body", post(nil), small, true},
		{"no body, limit of zero", post(nil), middleware.WithMaxBody(0), true},
		{"body, limit of zero", post(strings.NewReader("text")), middleware.WithMaxBody(0), false},
		{"too large", post(strings.NewReader("text!")), small, false},
		{"unknown length", unknown("text"), small, false},
		{"read error", truncated, middleware.WithMaxBody(100), false},
		{"GET", method(http.MethodGet), small, true},
		{"HEAD", method(http.MethodHead), small, true},
		{"CONNECT", method(http.MethodConnect), small, false},
		{"TRACE", method(http.MethodTrace), small, false},
		{"Range", with(post(nil), "Range", "bytes=0-1"), small, false},
		{"If-Match with a body", with(text(), "If-Match", "x"), small, false},
		{"If-Range", with(post(nil), "If-Range", "x"), small, false},
		{"If-Unmodified-Since", with(post(nil), "If-Unmodified-Since", "x"), small, false},
		{"If-None-Match", with(post(nil), "If-None-Match", "*"), small, false},
		{"If-Modified-Since", with(post(nil), "If-Modified-Since", "x"), small, false},
		{"Upgrade", with(post(nil), "Upgrade", "websocket"), small, false},
		{"offer of h2c", with(text(), "Upgrade", "h2c"), small, true},
		{"offer of TLS", with(method(http.MethodGet), "Upgrade", "TLS/1.2"), small, true},
		{"offer of h2c or a WebSocket", with(post(nil), "Upgrade", "h2c, websocket"), small, false},
		{"body, WithInterrupt", text(), interrupts, true},
		{"If-Match with a body, WithInterrupt", with(text(), "If-Match", "x"), interrupts, false},
		{"unknown length, WithInterrupt", unknown("text"), interrupts, false},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			want := ""
			if tt.r.ContentLength != 0 {
				want = "text"
			}
			if tt.name == "too large" {
				want = "text!"
			}

			var s scriptedSharer
			w := serveShared(t, &s, tt.r, tt.opt)
			assert.Equal(t, want, w.Body.String())
			assert.Equal(t, "leader", w.Header().Get(middleware.RoleHeader))
			assert.Equal(t, tt.shares, len(s.works) == 1)
		})
	}
}

// The declared length does not matter after the key function has buffered the body.
func TestRequestIsSharedIfTheKeyFunctionHasReadItsBody(t *testing.T) {
	var s scriptedSharer
	g, err := middleware.NewGuard(memlock.New(), keyfuncs.JSON("user"), middleware.WithJoin(&s))
	require.NoError(t, err)
	w := httptest.NewRecorder()
	g.Serve(w, post(io.MultiReader(strings.NewReader(`{"user":"u"}`))), http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(w, r.Body)
	}))
	require.Equal(t, `{"user":"u"}`, w.Body.String())
	require.Len(t, s.works, 1)
}

func TestFollowerResponseForEachSharerResult(t *testing.T) {
	tests := []struct {
		name    string
		results []error
		status  int
		body    string
		role    string
		joined  int // number of Joined events
	}{
		{"shared", []error{nil}, http.StatusOK, "another's", "joined", 1},
		{"not shared", []error{middleware.ErrNotShared}, http.StatusOK, "text", "queued", 0},
		{"the handler has panicked", []error{middleware.ErrRunFailed}, http.StatusInternalServerError, `"reason":"failed"`, "", 0},
		{"the wait has ended and the key is free", []error{middleware.ErrNotStarted}, http.StatusOK, "text", "queued", 0},
		{"the Sharer has failed", []error{errors.New("internal")}, http.StatusInternalServerError, `"reason":"failed"`, "", 0},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			var seen guardtest.Events
			w := serveShared(t, &scriptedSharer{results: tt.results}, post(strings.NewReader("text")), middleware.WithObserver(seen.Observe))
			assert.Equal(t, tt.status, w.Code)
			assert.Contains(t, w.Body.String(), tt.body)
			assert.NotContains(t, w.Body.String(), "internal")
			assert.Equal(t, tt.role, w.Header().Get(middleware.RoleHeader))
			assert.Len(t, guardtest.Of[lock.Joined](&seen), tt.joined)
		})
	}

	t.Run("aborted", func(t *testing.T) {
		var seen guardtest.Events
		require.PanicsWithValue(t, http.ErrAbortHandler, func() {
			serveShared(t, &scriptedSharer{results: []error{middleware.ErrBrokenOff}}, post(nil), middleware.WithObserver(seen.Observe))
		})
		require.Equal(t, middleware.ErrBrokenOff, guardtest.Of[lock.Joined](&seen)[0].Err)
	})

	t.Run("its client has left", func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		var seen guardtest.Events
		serveShared(t, &scriptedSharer{results: []error{context.Canceled}}, post(nil).WithContext(ctx), middleware.WithObserver(seen.Observe))
		require.Empty(t, guardtest.Of[lock.Denied](&seen))
		require.Len(t, guardtest.Of[lock.Abandoned](&seen), 1)

		require.Panics(t, func() { // this ResponseWriter can only be aborted with a panic
			serveShared(t, &scriptedSharer{results: []error{middleware.ErrBrokenOff}}, post(nil).WithContext(ctx), middleware.WithObserver(seen.Observe))
		})
	})
}

// With WithJoin, a response has a role header, except for denials and with WithoutRoleHeader.
func TestRoleHeader(t *testing.T) {
	withJoin := middleware.WithJoin(join.New(nil))
	tests := []struct {
		name string
		opts []middleware.Option
		want []string // roles of the first request, an equal request and a different request
	}{
		{"by default", []middleware.Option{withJoin}, []string{"leader", "joined", "queued"}},
		{"switched off", []middleware.Option{withJoin, middleware.WithoutRoleHeader()}, []string{"", "", ""}},
		{"without WithJoin", nil, []string{"", "", ""}},
		{"not shared", []middleware.Option{withJoin, middleware.WithMaxBody(0)}, []string{"leader", "queued", "queued"}},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newGuard(t, memlock.New(), append(tt.opts, middleware.WithWait(time.Minute))...)

				roles := make([]string, 3)
				var all sync.WaitGroup
				for i, body := range []string{"a", "a", "b"} {
					all.Go(func() {
						w := recordResponse(g, postText(body), func(http.ResponseWriter, *http.Request) { time.Sleep(time.Second) })
						assert.Equal(t, http.StatusOK, w.Code)
						roles[i] = w.Header().Get(middleware.RoleHeader)
					})
					synctest.Wait()
				}
				all.Wait()
				assert.Equal(t, tt.want, roles)
			})
		})
	}

	t.Run("denied", func(t *testing.T) {
		for _, results := range [][]error{nil, {middleware.ErrRunFailed}} {
			locks := memlock.New()
			_, err := locks.Acquire(t.Context(), "u", lock.Options{})
			require.NoError(t, err)
			g := newGuard(t, locks, middleware.WithJoin(&scriptedSharer{results: results}), middleware.WithWait(0))

			w := httptest.NewRecorder()
			require.False(t, g.Serve(w, post(nil), http.NotFoundHandler()))
			require.GreaterOrEqual(t, w.Code, 400)
			require.Empty(t, w.Header().Get(middleware.RoleHeader))
		}
	})
}

// The outer guard owns the response, so the inner guard neither shares it nor sets the role.
func TestNestedGuardsShareOnce(t *testing.T) {
	var outer, inner scriptedSharer
	locks := memlock.New()
	in := newGuard(t, locks, middleware.WithJoin(&inner))
	other, err := middleware.NewGuard(locks, keyfuncs.Path, middleware.WithJoin(&inner))
	require.NoError(t, err)

	for _, in := range []*middleware.Guard{in, other} {
		w := httptest.NewRecorder()
		w.Header().Set(middleware.RoleHeader, "")
		newGuard(t, locks, middleware.WithJoin(&outer)).Serve(w, post(nil), http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set(middleware.RoleHeader, "mine")
			in.Serve(w, r, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "text") }))
		}))
		require.Equal(t, "text", w.Body.String())
		require.Equal(t, "mine", w.Header().Get(middleware.RoleHeader))
		require.Empty(t, inner.works)
	}
	require.Len(t, outer.works, 2)
}

// Each follower waits as long as it would without join, whichever request is the leader.
func TestEachFollowerWaitsForItsOwnWaitLimit(t *testing.T) {
	for range 20 { // the next leader is random
		synctest.Test(t, checkFollowerWaits)
	}
}

func checkFollowerWaits(t *testing.T) {
	locks := memlock.New()
	lease, err := locks.Acquire(t.Context(), "u", lock.Options{})
	require.NoError(t, err)
	s := join.New(nil)
	g := newGuard(t, locks, middleware.WithJoin(s), middleware.WithWait(10*time.Second))

	took := make(chan time.Duration, 3)
	var all sync.WaitGroup
	for i := range 3 {
		all.Go(func() {
			time.Sleep(time.Duration(i) * 3 * time.Second)
			began := time.Now()
			w := httptest.NewRecorder()
			assert.False(t, g.Serve(w, post(nil), http.NotFoundHandler()))
			assert.Equal(t, http.StatusTooManyRequests, w.Code)
			took <- time.Since(began)
		})
	}
	all.Wait()

	for range 3 {
		require.Equal(t, 10*time.Second, <-took)
	}
	require.NoError(t, lease.Release(t.Context()))
}

func TestCallersOfResumeShareNoResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type userKey struct{}
		user := func(r *http.Request) (string, error) { return r.Context().Value(userKey{}).(string), nil }
		guard := httplock.New(memlock.New(), keyfuncs.Path, middleware.WithJoin(join.New(nil)), middleware.WithResume(resume.New(nil), user))
		h := guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			time.Sleep(time.Second)
			fmt.Fprint(w, r.Context().Value(userKey{}))
		}))

		for _, name := range []string{"ann", "bob"} {
			go func() {
				assert.Equal(t, name, postKeyed(context.WithValue(t.Context(), userKey{}, name), h, "k").Body.String())
			}()
		}
		time.Sleep(time.Minute)
	})
}

func TestUnkeyedRequestDoesNotJoinAfterTheFinalEvent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		sharer, err := join.For(locks)
		require.NoError(t, err)
		recorder := replay.New(nil, time.Minute, replay.WithUnkeyed(time.Minute))
		g := newGuard(t, locks, middleware.WithJoin(sharer), middleware.WithReplay(recorder), middleware.WithWait(time.Minute))
		answerAndSave := func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "text/event-stream")
			write(w, `data: {"choices":[{"index":0,"finish_reason":"stop"}]}`+"\n\ndata: [DONE]\n\n")
			flush(w)
			time.Sleep(time.Second)
		}

		go recordResponse(g, post(nil), answerAndSave)
		synctest.Wait()

		second := recordResponse(g, post(nil), answerAndSave)
		assert.NotEqual(t, "joined", second.Header().Get(middleware.RoleHeader))
		assert.Equal(t, "true", second.Header().Get(replay.ReplayedHeader))
	})
}
