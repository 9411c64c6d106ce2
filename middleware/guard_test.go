package middleware_test

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func TestRequestsWithOneKeyAreSerialized(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var running, served atomic.Int32
		g := newGuard(t, memlock.New(), middleware.WithWait(time.Minute))
		srv := guarded(t, http1, g, func(http.ResponseWriter, *http.Request) {
			assert.EqualValues(t, 1, running.Add(1), "concurrent handlers")
			time.Sleep(time.Millisecond)
			running.Add(-1)
			served.Add(1)
		})

		var wg sync.WaitGroup
		for range 30 {
			wg.Go(func() { assert.NoError(t, fetch(srv).Err) })
		}
		wg.Wait()
		assert.EqualValues(t, 30, served.Load())
	})
}

func TestDifferentKeysRunConcurrently(t *testing.T) {
	g := newGuard(t, memlock.New(), middleware.WithWait(0))
	w := send(t, g, func(http.ResponseWriter, *http.Request) {
		assert.Equal(t, http.StatusOK, recordResponse(g, post(nil), nothing).Code, "user u, while user u1 holds its key")
	})
	assert.Equal(t, http.StatusOK, w.Code)
}

func TestSkip(t *testing.T) {
	reads := middleware.WithSkip(func(r *http.Request) bool { return r.Method == http.MethodGet })
	tests := []struct {
		method string
		opts   []middleware.Option
		ran    bool
	}{
		{http.MethodOptions, nil, true},
		{http.MethodOptions, []middleware.Option{reads}, true},
		{http.MethodGet, []middleware.Option{reads}, true},
		{http.MethodGet, nil, false},
		{http.MethodPost, []middleware.Option{reads}, false},
	}

	for _, tt := range tests {
		g, err := middleware.NewGuard(&stub{err: lock.ErrBusy}, func(*http.Request) (string, error) {
			assert.False(t, tt.ran, "%s: the key was derived", tt.method)
			return "k", nil
		}, tt.opts...)
		require.NoError(t, err)

		w, ran := httptest.NewRecorder(), false
		got := g.Serve(w, httptest.NewRequest(tt.method, "/", nil), http.HandlerFunc(func(given http.ResponseWriter, _ *http.Request) {
			ran = true
			assert.Same(t, w, given)
		}))
		assert.Equal(t, tt.ran, ran, tt.method)
		assert.Equal(t, tt.ran, got, tt.method)
	}
}

func TestHandlerGetsItsLeaseFromTheContext(t *testing.T) {
	for name, opts := range map[string][]middleware.Option{
		"plain":   nil,
		"MaxHold": {middleware.WithMaxHold(time.Hour)},
	} {
		t.Run(name, func(t *testing.T) {
			type outer struct{}
			var after context.Context
			g := newGuard(t, memlock.New(), opts...)
			h := httplock.Wrap(g)(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
				lease, ok := lock.From(r.Context())
				require.True(t, ok)
				assert.Equal(t, "u1", lease.Key())
				assert.NotZero(t, lease.Fence())
				assert.Equal(t, r.Context(), lease.Context())
				assert.Equal(t, "kept", r.Context().Value(outer{}))
				require.NoError(t, r.Context().Err())
				after = r.Context()
			}))

			r := request(t, http.MethodPost, "/")
			h.ServeHTTP(httptest.NewRecorder(), r.WithContext(context.WithValue(r.Context(), outer{}, "kept")))
			require.ErrorIs(t, context.Cause(after), lock.ErrReleased)
		})
	}
}

func TestKeyFuncLeavesTheBodyReadableAndTheRequestUnchanged(t *testing.T) {
	const text = `{"user":"u1"}`
	g, err := middleware.NewGuard(memlock.New(), keyfuncs.JSON("user"))
	require.NoError(t, err)

	inner := httplock.Wrap(g)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(w, r.Body)
	}))
	srv := serve(t, http1, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		own := r.Body
		inner.ServeHTTP(w, r)
		assert.Same(t, own, r.Body)
	}))

	assert.Equal(t, text, mustFetch(t, srv, sitetest.Body(text)).Text)
}

func TestEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var seen guardtest.Events
		locks := memlock.New()
		g := newGuard(t, locks, middleware.WithObserver(seen.Observe))
		srv := guarded(t, http1, g, func(http.ResponseWriter, *http.Request) { time.Sleep(2 * time.Millisecond) })
		earlier := hold(t, locks)
		time.AfterFunc(time.Second, func() { _ = earlier.Release(t.Context()) })
		mustFetch(t, srv)

		released := guardtest.Await[lock.Released](t, &seen)
		require.Len(t, seen.All(), 2)
		acquired := seen.All()[0].(lock.Acquired)
		assert.Equal(t, "u1", acquired.Key)
		assert.NotZero(t, acquired.Fence)
		assert.Equal(t, time.Second, acquired.Wait)
		assert.Equal(t, "u1", released.Key)
		assert.Equal(t, acquired.Fence, released.Fence)
		assert.Equal(t, 2*time.Millisecond, released.Hold)
		assert.NoError(t, released.Err)
	})
}

func TestContextEndsWhileWaiting(t *testing.T) {
	tests := []struct {
		name   string
		parent func(context.Context) (context.Context, context.CancelFunc)
		status int
		event  lock.Event
	}{
		{"deadline of outer middleware", func(ctx context.Context) (context.Context, context.CancelFunc) {
			return context.WithTimeout(ctx, time.Millisecond)
		}, http.StatusTooManyRequests, lock.Denied{Key: "u1", Reason: "busy"}},
		{"deadline with a cause", func(ctx context.Context) (context.Context, context.CancelFunc) {
			return context.WithTimeoutCause(ctx, time.Millisecond, errors.New("too slow"))
		}, http.StatusTooManyRequests, lock.Denied{Key: "u1", Reason: "busy"}},
		{"cancelled by outer middleware", func(ctx context.Context) (context.Context, context.CancelFunc) {
			ctx, cancel := context.WithCancel(ctx)
			cancel()
			return ctx, cancel
		}, 499, lock.Abandoned{Key: "u1"}},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			locks := memlock.New()
			defer hold(t, locks).Release(t.Context())

			var seen guardtest.Events
			g := newGuard(t, locks, middleware.WithWait(time.Minute), middleware.WithObserver(seen.Observe))
			ctx, cancel := tt.parent(t.Context())
			defer cancel()

			w := httptest.NewRecorder()
			ran := g.Serve(w, request(t, http.MethodPost, "/").WithContext(ctx), http.HandlerFunc(nothing))
			assert.False(t, ran)
			assert.Equal(t, tt.status, w.Code)

			require.Len(t, seen.All(), 1)
			switch e := seen.All()[0].(type) {
			case lock.Denied:
				e.Wait, e.Err = 0, nil
				assert.Equal(t, tt.event, e)
			case lock.Abandoned:
				e.Wait = 0
				assert.Equal(t, tt.event, e)
			}
		})
	}
}

func TestClientLeavesWhileWaiting(t *testing.T) {
	for _, p := range protocols {
		t.Run(p.name, func(t *testing.T) {
			locks := memlock.New()
			lease := hold(t, locks)

			var seen guardtest.Events
			waits := make(chan struct{})
			g, err := middleware.NewGuard(locks, func(r *http.Request) (string, error) {
				close(waits)
				return user(r)
			}, middleware.WithWait(time.Minute), middleware.WithObserver(seen.Observe))
			require.NoError(t, err)
			srv := guarded(t, p, g, func(http.ResponseWriter, *http.Request) { t.Error("the handler ran") })
			ctx, disconnect := context.WithCancel(t.Context())
			go func() { <-waits; disconnect() }()
			require.ErrorIs(t, fetch(srv, sitetest.Context(ctx)).Err, context.Canceled)

			guardtest.Await[lock.Abandoned](t, &seen)
			assert.Len(t, seen.All(), 1)
			require.NoError(t, lease.Release(t.Context()))
			requireFree(t, locks)
		})
	}
}

func TestInterrupt(t *testing.T) {
	g := newGuard(t, memlock.New())
	held, err := g.Interrupt(t.Context(), "u1")
	require.NoError(t, err)
	assert.False(t, held)

	var cause error
	w := httptest.NewRecorder()
	g.Serve(w, request(t, http.MethodPost, "/"), http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		held, err = g.Interrupt(context.Background(), "u1")
		<-r.Context().Done()
		cause = context.Cause(r.Context())
	}))
	require.NoError(t, err)
	assert.True(t, held)
	assert.ErrorIs(t, cause, lock.ErrInterrupted)
	assert.Equal(t, http.StatusConflict, w.Code)
}

func TestKeyFuncPanicPropagates(t *testing.T) {
	g, err := middleware.NewGuard(memlock.New(), func(*http.Request) (string, error) { panic("broken") })
	require.NoError(t, err)
	assert.PanicsWithValue(t, "broken", func() {
		g.Serve(httptest.NewRecorder(), request(t, http.MethodPost, "/"), http.HandlerFunc(nothing))
	})
}

// A cancelled BaseContext is not a disconnect, so the client gets 503 and Retry-After.
func TestServerCancellationRejectsAWaitingRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		closing := errors.New("closing")
		base, end := context.WithCancelCause(context.Background())
		seen := new(guardtest.Events)
		locks := memlock.New()
		srv := httptest.NewUnstartedServer(wrap(newGuard(t, locks, middleware.WithWait(time.Minute), middleware.WithObserver(seen.Observe)), nothing))
		srv.Config.BaseContext = func(net.Listener) context.Context { return base }
		bubble.StartServer(t, srv)

		held := hold(t, locks)
		time.AfterFunc(50*time.Millisecond, func() { end(closing) })
		resp := mustFetch(t, srv)
		assert.Equal(t, http.StatusServiceUnavailable, resp.StatusCode)
		assert.Equal(t, "1", resp.Header.Get("Retry-After"))
		assert.Empty(t, guardtest.Of[lock.Abandoned](seen))
		require.NoError(t, held.Release(t.Context()))
	})
}

func TestFullResponseMemoryRejectsOnlyNewRequests(t *testing.T) {
	t.Parallel()
	for name, feature := range map[string]middleware.Option{
		"join":   middleware.WithJoin(join.New(nil)),
		"replay": middleware.WithReplay(replay.New(nil, time.Hour, replay.WithMaxResponse(4<<20))),
	} {
		var events guardtest.Events
		var handler http.Handler
		post := func(user string) *httptest.ResponseRecorder {
			w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
			r.Header = http.Header{"User": {user}, "Idempotency-Key": {"k"}}
			handler.ServeHTTP(w, r)
			return w
		}

		large := sitetest.Noise(2 << 20)
		guard := httplock.New(memlock.New(), keyfuncs.Header("User"), feature,
			middleware.WithResponseMemory(1<<20), middleware.WithObserver(events.Observe))
		handler = guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("User") == "large" {
				_, _ = io.WriteString(w, large)
				assert.Equal(t, http.StatusServiceUnavailable, post("new").Code, name)
			}
		}))

		require.Equal(t, len(large), post("large").Body.Len(), name)
		assert.ErrorContains(t, guardtest.Await[lock.Degraded](t, &events).Err, "WithResponseMemory", name)
		assert.Equal(t, http.StatusOK, post("new").Code, "%s: the rejection must leave no claim", name)
		if name == "replay" {
			assert.Equal(t, "true", post("large").Header().Get(replay.ReplayedHeader))
		}
	}
}
