package middleware_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/response/detach"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/resume"
	"github.com/reqlock/reqlock/middleware/slots"
)

const detachLimit = time.Minute

type guardOptions = []middleware.Option

// detaching returns middleware that has WithDetach, and locks the key "order".
func detaching(l lock.Locker, opts ...middleware.Option) func(http.Handler) http.Handler {
	return httplock.New(l, keyfuncs.Const("order"), append(opts, middleware.WithDetach(detachLimit))...)
}

// startHandler sends a request through guard, in a bubble. It returns the context of the handler,
// which runs until that context is cancelled.
func startHandler(client context.Context, guard func(http.Handler) http.Handler) context.Context {
	started := make(chan context.Context)
	handler := http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		started <- r.Context()
		<-r.Context().Done()
	})

	go postKeyed(client, guard(handler), "k1")
	return <-started
}

// startAndDisconnect is like startHandler for a client that leaves after a second.
func startAndDisconnect(t *testing.T, guard func(http.Handler) http.Handler) context.Context {
	client, disconnect := context.WithCancel(t.Context())
	handler := startHandler(client, guard)

	time.Sleep(time.Second)
	disconnect()
	synctest.Wait()
	return handler
}

func timeUntilCancelled(ctx context.Context) time.Duration {
	start := time.Now()
	<-ctx.Done()
	synctest.Wait()
	return time.Since(start)
}

func TestHandlerContinuesUntilTheLongestDetachLimit(t *testing.T) {
	replays := func(limit time.Duration) middleware.Option {
		return middleware.WithReplay(replay.New(nil, time.Hour, replay.WithDetach(limit)))
	}
	resumes := func(limit time.Duration) middleware.Option {
		return middleware.WithResume(resume.New(nil, resume.WithDetach(limit)), keyfuncs.Const("u1"))
	}

	for name, tt := range map[string]struct {
		opts guardOptions
		want time.Duration
	}{
		"plain lock":           {nil, detachLimit},
		"join":                 {guardOptions{middleware.WithJoin(join.New(nil))}, detachLimit},
		"replay without limit": {guardOptions{replays(0)}, detachLimit},
		"shorter replay":       {guardOptions{replays(time.Second)}, detachLimit},
		"longer replay":        {guardOptions{replays(time.Hour)}, time.Hour},
		"shorter resume":       {guardOptions{resumes(time.Second)}, detachLimit},
		"longer resume":        {guardOptions{resumes(time.Hour)}, time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				handler := startAndDisconnect(t, detaching(memlock.New(), tt.opts...))

				assert.Equal(t, tt.want, timeUntilCancelled(handler))
				assert.Equal(t, detach.ErrExpired, context.Cause(handler))
			})
		})
	}
}

func TestInnerGuardExtendsTheOuterDetachLimit(t *testing.T) {
	for name, opts := range map[string]guardOptions{"plain lock": nil, "join": {middleware.WithJoin(join.New(nil))}} {
		for _, innerKey := range []string{"order", "payment"} {
			t.Run(name+"/"+innerKey, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					locks := memlock.New()
					outer := detaching(locks, opts...)
					middle := httplock.New(locks, keyfuncs.Const("cart"), middleware.WithDetach(time.Second))
					inner := httplock.New(locks, keyfuncs.Const(innerKey), withRecords())
					handler := startAndDisconnect(t, func(h http.Handler) http.Handler { return outer(middle(inner(h))) })

					assert.Equal(t, replay.DefaultDetach, timeUntilCancelled(handler))
				})
			})
		}
	}
}

func TestResumedClientKeepsAHandlerRunningUnderAnOuterDetach(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		chat, err := middleware.NewGuard(locks, keyfuncs.Const("chat"), middleware.WithResume(resume.New(nil), keyfuncs.Const("u1")))
		require.NoError(t, err)
		handler := startAndDisconnect(t, func(h http.Handler) http.Handler { return detaching(locks)(httplock.Wrap(chat)(h)) })

		reader, leave := context.WithCancel(t.Context())
		time.AfterFunc(2*resume.DefaultDetach, leave)
		go chat.Resume(nopWriter{make(http.Header)}, httptest.NewRequestWithContext(reader, http.MethodGet, "/", nil))

		assert.Greater(t, timeUntilCancelled(handler), 2*resume.DefaultDetach)
	})
}

func TestMessageWaitsForItsSlotBeyondAnOuterDetachLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		pool, err := slots.New(locks, slots.Config{Name: "model", Size: 1, Wait: time.Hour})
		require.NoError(t, err)
		slot, err := pool.Acquire(t.Context(), "u2")
		require.NoError(t, err)
		time.AfterFunc(2*detachLimit, slot.Release)

		caller := keyfuncs.Const("u1")
		chat := httplock.New(locks, keyfuncs.Const("chat"), middleware.WithResume(resume.New(nil), caller), middleware.WithSlots(pool, caller))
		client, disconnect := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, disconnect)

		assert.Equal(t, "1", postKeyed(client, detaching(locks)(chat(numbered())), "k1").Body.String())
	})
}

func TestDetachedHandlerKeepsItsKeyAndItsSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		pool, err := slots.New(locks, slots.Config{Name: "provider", Size: 1, Wait: time.Hour})
		require.NoError(t, err)
		startAndDisconnect(t, detaching(locks, middleware.WithSlots(pool, keyfuncs.Const("u1"))))
		disconnected := time.Now()

		_, err = locks.Acquire(t.Context(), "order", lock.Options{Wait: detachLimit / 2})
		assert.ErrorIs(t, err, lock.ErrBusy)

		slot, err := pool.Acquire(t.Context(), "u2")
		require.NoError(t, err)
		defer slot.Release()
		assert.Equal(t, detachLimit, time.Since(disconnected))
	})
}

func TestDetachAppliesOnTheFallback(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		down := &stub{err: lock.ErrUnavailable}
		handler := startAndDisconnect(t, detaching(down, middleware.WithFallback(memlock.New())))

		assert.Equal(t, detachLimit, timeUntilCancelled(handler))
	})
}

func TestDetachAppliesInsideDo(t *testing.T) {
	for _, key := range []string{"order", "another key"} {
		synctest.Test(t, func(t *testing.T) {
			locks := memlock.New()
			handler := startAndDisconnect(t, detaching(locks))

			var ran time.Duration
			_ = lock.Do(handler, locks, key, lock.Options{}, func(ctx context.Context) error {
				ran = timeUntilCancelled(ctx)
				return nil
			})
			assert.Equal(t, detachLimit, ran, key)
		})
	}
}

func TestSkippedRequestIsNotDetached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		skipAll := middleware.WithSkip(func(*http.Request) bool { return true })
		handler := startAndDisconnect(t, detaching(memlock.New(), skipAll))

		assert.Equal(t, context.Canceled, context.Cause(handler))
	})
}

func TestGuardStopsADetachedHandler(t *testing.T) {
	const maxHold = detachLimit / 2
	for cause, stop := range map[error]func(*guardtest.Primary){
		lock.ErrLost:        (*guardtest.Primary).Forget,
		lock.ErrInterrupted: func(locks *guardtest.Primary) { _, _ = locks.Interrupt(context.Background(), "order") },
		lock.ErrMaxHold:     func(*guardtest.Primary) { time.Sleep(maxHold) },
	} {
		synctest.Test(t, func(t *testing.T) {
			locks := guardtest.NewPrimary(0)
			handler := startAndDisconnect(t, detaching(locks, middleware.WithMaxHold(maxHold)))

			stop(locks)
			assert.Zero(t, timeUntilCancelled(handler))
			assert.ErrorIs(t, context.Cause(handler), cause)
		})
	}
}

func TestOuterDeadlineCancelsAHandlerDespiteDetach(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		handler := startHandler(client, detaching(memlock.New()))

		assert.Equal(t, time.Second, timeUntilCancelled(handler))
		assert.Equal(t, context.DeadlineExceeded, context.Cause(handler))
	})
}

func TestOnlyTheClientsConnectionCausesADisconnect(t *testing.T) {
	for cause, continuesFor := range map[error]time.Duration{
		fmt.Errorf("QUIC connection: %w", net.ErrClosed):  detachLimit,
		fmt.Errorf("signal: %w", context.Canceled):        0,
		fmt.Errorf("%w: %w", lock.ErrLost, net.ErrClosed): 0,
		&net.OpError{Op: "accept", Err: net.ErrClosed}:    0,
	} {
		for _, opts := range []guardOptions{nil, {middleware.WithJoin(join.New(nil))}} {
			synctest.Test(t, func(t *testing.T) {
				client, cancel := context.WithCancelCause(t.Context())
				handler := startHandler(client, detaching(memlock.New(), opts...))

				cancel(cause)
				assert.Equal(t, continuesFor, timeUntilCancelled(handler), cause)
			})
		}
	}
}

func TestDisconnectEndsTheWaitDespiteDetach(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		route := detaching(memlock.New())
		holder := startAndDisconnect(t, route)
		defer timeUntilCancelled(holder)
		client, disconnect := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, disconnect)

		start := time.Now()
		assert.Equal(t, 499, postKeyed(client, route(numbered()), "k2").Code)
		assert.Equal(t, time.Second, time.Since(start))
	})
}

func TestDisconnectBeforeTheHandlerLeavesTheWorkToARetry(t *testing.T) {
	joins := func() middleware.Option { return middleware.WithJoin(join.New(nil)) }
	for name, tt := range map[string]struct {
		opts guardOptions
		runs bool // whether the request of the disconnected client runs
	}{
		"plain lock":      {nil, false},
		"join":            {guardOptions{joins()}, false},
		"replay":          {guardOptions{withRecords()}, false},
		"join and replay": {guardOptions{joins(), withRecords()}, false},
		"resume":          {guardOptions{middleware.WithResume(resume.New(nil), keyfuncs.Const("u1"))}, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				// The reservation is the last event before the handler.
				client, disconnect := context.WithCancel(t.Context())
				limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Requests(10, time.Hour)} }
				budget := middleware.WithQuota(quota.New(nil, keyfuncs.Const("u1"), limits))
				leaveAtReservation := middleware.WithObserver(func(_ context.Context, e lock.Event) {
					if _, ok := e.(lock.Reserved); ok {
						disconnect()
						synctest.Wait()
					}
				})
				route := detaching(memlock.New(), append(tt.opts, budget, leaveAtReservation)...)

				ran := false
				postKeyed(client, route(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { ran = true })), "k1")
				assert.Equal(t, tt.runs, ran)

				retry := postKeyed(t.Context(), route(numbered()), "k1")
				assert.Equal(t, "1", retry.Body.String())
			})
		})
	}
}

func TestDisconnectAtTheGrantDoesNotStartADetachedHandler(t *testing.T) {
	client, disconnect := context.WithCancel(t.Context())
	defer disconnect()
	leaveAtGrant := middleware.WithObserver(func(_ context.Context, e lock.Event) {
		if _, ok := e.(lock.Acquired); ok {
			disconnect()
		}
	})
	route := detaching(memlock.New(), leaveAtGrant)(numbered())

	assert.Equal(t, 499, postKeyed(client, route, "k1").Code)
}

func TestDetachKeepsTheWriteDeadlineOfAConnectedClient(t *testing.T) {
	g := newGuard(t, memlock.New(), middleware.WithDetach(detachLimit))
	srv := guarded(t, http1, g, func(w http.ResponseWriter, _ *http.Request) {
		assert.NoError(t, http.NewResponseController(w).SetWriteDeadline(time.Unix(1, 0)))
		write(w, "too late")
	})

	assert.Error(t, fetch(srv).Err)
}

// A refusingWriter fails every write, although its client is connected.
type refusingWriter struct{ http.ResponseWriter }

func (w refusingWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
func (refusingWriter) Write([]byte) (int, error)     { return 0, errors.New("the buffer is full") }

func TestDetachAbortsTheResponseAfterAFailedWrite(t *testing.T) {
	for name, opts := range map[string]guardOptions{
		"plain lock": nil,
		"join":       {middleware.WithJoin(join.New(nil))},
		"resume":     {middleware.WithResume(resume.New(nil), user)},
	} {
		t.Run(name, func(t *testing.T) {
			route := detaching(memlock.New(), opts...)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Cache-Control", "private") // The response bypasses the Sharer.
				if r.URL.Path == "/flushed" {
					flush(w)
				}
				_, err := io.WriteString(w, "paid")
				assert.NoError(t, err)
			}))
			srv := serve(t, http1, recoverAll(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				route.ServeHTTP(refusingWriter{w}, r)
			})))

			requireDenial(t, fetch(srv), http.StatusInternalServerError, middleware.Failed)
			assert.ErrorIs(t, fetch(srv, sitetest.Path("/flushed")).Err, io.ErrUnexpectedEOF)
		})
	}
}

func TestFailedWriteStartsTheLimitIfTheDisconnectIsHidden(t *testing.T) {
	for name, opts := range map[string]guardOptions{"plain lock": nil, "join": {middleware.WithJoin(join.New(nil))}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				guard := detaching(memlock.New(), append(opts, middleware.WithMaxHold(time.Hour))...)
				route := guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					w.Header().Set("Cache-Control", "private") // The response bypasses the Sharer.
					time.Sleep(time.Second)
					write(w, "first")
					time.Sleep(time.Second)
					write(w, "second")

					assert.Equal(t, detachLimit-time.Second, timeUntilCancelled(r.Context()))
				}))

				recoverAll(route).ServeHTTP(refusingWriter{httptest.NewRecorder()}, post(nil))
			})
		})
	}
}

func TestDetachedHandlerReturnsNormallyUnderTimeoutHandler(t *testing.T) {
	for name, leavesAfter := range map[string]time.Duration{"disconnect": time.Second, "timeout": time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			route := detaching(memlock.New())(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				time.Sleep(3 * time.Second)
				write(w, "paid")
			}))
			returned := false
			outer := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				route.ServeHTTP(w, r)
				returned = true
			})

			client, disconnect := context.WithCancel(t.Context())
			time.AfterFunc(leavesAfter, disconnect)
			postKeyed(client, http.TimeoutHandler(outer, 2*time.Second, ""), "k1")
			synctest.Sleep(time.Minute)
			assert.True(t, returned, name)
		})
	}
}

func TestHeadRequestOnHTTP2ReturnsNormally(t *testing.T) {
	for name, opts := range map[string]guardOptions{"plain lock": nil, "join": {middleware.WithJoin(join.New(nil))}} {
		route := detaching(memlock.New(), opts...)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			write(w, "one")
			flush(w)
			write(w, "two")
		}))
		// The request's context ends soon after the header. The result must not depend on that race.
		returned := make(chan struct{})
		srv := serve(t, protocol{http2: true}, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			defer close(returned)
			assert.NotPanics(t, func() { route.ServeHTTP(w, r.WithContext(t.Context())) }, name)
		}))

		assert.Equal(t, http.StatusOK, mustFetch(t, srv, sitetest.Method(http.MethodHead)).StatusCode)
		<-returned
	}
}

// Otherwise a handler that ignores its context would write until the limit, and keep its key.
func TestDiscardedWritesFailWhenTheHandlerMustStop(t *testing.T) {
	g := newGuard(t, guardtest.NewLosable(), middleware.WithDetach(detachLimit))
	handler := wrap(g, func(w http.ResponseWriter, r *http.Request) {
		guardtest.Lose(r.Context(), lock.ErrLost)
		_, err := io.WriteString(w, "paid")
		assert.ErrorIs(t, err, lock.ErrLost)
	})

	assert.PanicsWithValue(t, http.ErrAbortHandler, func() { handler.ServeHTTP(refusingWriter{httptest.NewRecorder()}, post(nil)) })
}

func TestInnerDetachWarnsIfADisconnectCancelsTheOuterGuard(t *testing.T) {
	detaches := middleware.WithDetach(detachLimit)
	for name, tt := range map[string]struct {
		outer    guardOptions
		key      string // Idempotency-Key
		client   context.Context
		warnings int
	}{
		"plain lock":             {nil, "", t.Context(), 1},
		"join":                   {guardOptions{middleware.WithJoin(join.New(nil))}, "", t.Context(), 1},
		"replay without the key": {guardOptions{withRecords()}, "", t.Context(), 1},
		"replay with the key":    {guardOptions{withRecords()}, "k1", t.Context(), 0},
		"resume":                 {guardOptions{middleware.WithResume(resume.New(nil), user)}, "", t.Context(), 0},
		"detach":                 {guardOptions{detaches}, "", t.Context(), 0},
		"hidden disconnect":      {nil, "", context.WithoutCancel(t.Context()), 0},
	} {
		for _, outerKey := range []string{"order", "account"} {
			t.Run(name+"/"+outerKey, func(t *testing.T) {
				var events guardtest.Events
				locks := memlock.New()
				outer := httplock.New(locks, keyfuncs.Const(outerKey), append(tt.outer, middleware.WithObserver(events.Observe))...)
				middle := httplock.New(locks, keyfuncs.Const("cart"))
				inner := detaching(locks, middleware.WithObserver(events.Observe))
				route := outer(middle(inner(numbered())))

				for range 2 {
					r := post(nil).WithContext(tt.client)
					if tt.key != "" {
						r.Header.Set("Idempotency-Key", tt.key)
					}
					route.ServeHTTP(httptest.NewRecorder(), r)
				}

				warnings := guardtest.Of[lock.Degraded](&events)
				assert.Len(t, warnings, tt.warnings)
				for _, warning := range warnings {
					assert.ErrorContains(t, warning.Err, "move WithDetach to the outermost guard")
				}
			})
		}
	}
}

func TestOuterDetachPassesALostLeaseToARecordedHandler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := guardtest.NewPrimary(0)
		outer := detaching(locks)
		inner := httplock.New(memlock.New(), keyfuncs.Const("payment"), withRecords())
		handler := startAndDisconnect(t, func(h http.Handler) http.Handler { return outer(inner(h)) })

		locks.Forget()
		assert.Zero(t, timeUntilCancelled(handler))
		assert.ErrorIs(t, context.Cause(handler), lock.ErrLost)
	})
}
