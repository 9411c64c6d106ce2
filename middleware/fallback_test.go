package middleware_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// The handlers of one key never overlap and their fences always rise, even if the primary's clock
// is ahead or behind.
func TestMutualExclusionWhileThePrimaryFlaps(t *testing.T) {
	const workers, rounds = 16, 60
	for _, ahead := range []time.Duration{0, time.Hour, -time.Hour} {
		t.Run(ahead.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var seen guardtest.Events
				primary, mem := guardtest.NewPrimary(ahead), memlock.New()
				var routes []*middleware.Guard // guards with the same key
				for range 2 {
					routes = append(routes, newGuard(t, primary, middleware.WithFallback(mem), middleware.WithWait(time.Minute), middleware.WithObserver(seen.Observe)))
				}

				var mu sync.Mutex
				running, last := 0, uint64(0)
				handler := func(w http.ResponseWriter, r *http.Request) {
					lease, _ := lock.From(r.Context())
					mu.Lock()
					running++
					assert.Equal(t, 1, running, "concurrent handlers")
					assert.Greater(t, lease.Fence(), last)
					last = lease.Fence()
					mu.Unlock()

					time.Sleep(rand.N[time.Duration](3) * 100 * time.Microsecond)
					mu.Lock()
					running--
					mu.Unlock()
					w.Header().Set("Content-Length", "0") // the response is complete even if the lease is lost
					w.WriteHeader(http.StatusOK)
				}

				require.Equal(t, http.StatusOK, send(t, routes[0], handler).Code) // gives mem a first fence

				var wg sync.WaitGroup
				for i := range workers {
					wg.Go(func() {
						for range rounds {
							send(t, routes[i%2], handler)
						}
					})
				}

				// All times are multiples of one step, so that faults and requests often coincide.
				stop, flapped := make(chan struct{}), make(chan struct{})
				go func() {
					defer close(flapped)
					for {
						time.Sleep(rand.N[time.Duration](5) * 100 * time.Microsecond)
						select {
						case <-stop:
							return
						default:
						}

						primary.Fail(lock.ErrUnavailable)
						if rand.IntN(2) == 0 {
							primary.Forget()
						}
						time.Sleep(rand.N[time.Duration](5) * 100 * time.Microsecond)
						primary.Fail(nil)
					}
				}()

				wg.Wait()
				close(stop)
				<-flapped

				underFallback := map[bool]int{}
				for _, e := range guardtest.Of[lock.Acquired](&seen) {
					underFallback[e.Fallback]++
				}
				assert.NotZero(t, underFallback[true])
				assert.NotZero(t, underFallback[false])
				for _, e := range guardtest.Of[lock.Denied](&seen) {
					assert.Equal(t, "lost", e.Reason) // the fallback prevents every other denial
				}

				requireFree(t, mem)
				assert.Zero(t, primary.Held())
			})
		})
	}
}

func TestResponseForEachPrimaryAndFallbackResult(t *testing.T) {
	busy := &lock.BusyError{Err: lock.ErrBusy, Ahead: 1}
	full := &lock.BusyError{Err: lock.ErrQueueFull, Ahead: 1}
	down := fmt.Errorf("stub: %w", lock.ErrUnavailable)
	soon := &lock.UnavailableError{Err: down, After: 7 * time.Second}

	tests := []struct {
		name              string
		primary, fallback error
		status            int
		reason            middleware.Reason // "": the handler ran
		underFallback     bool              // whether the request runs under the fallback
		after             string
	}{
		{"both grant", nil, nil, 200, "", false, ""},
		{"held in the fallback", nil, busy, 429, middleware.Busy, false, "1"},
		{"fallback queue full", nil, full, 429, middleware.QueueFull, false, "1"},
		{"the fallback is down", nil, down, 200, "", false, ""},
		{"the fallback is broken", nil, errSecret, 503, middleware.Unavailable, false, "1"},
		{"busy", busy, nil, 429, middleware.Busy, false, "1"},
		{"queue full", full, nil, 429, middleware.QueueFull, false, "1"},
		{"busy, and the fallback is down", busy, down, 429, middleware.Busy, false, "1"},
		{"outage", down, nil, 200, "", true, ""},
		{"outage, held in the fallback", down, busy, 429, middleware.Busy, false, "1"},
		{"outage, fallback queue full", down, full, 429, middleware.QueueFull, false, "1"},
		{"both are down", down, down, 503, middleware.Unavailable, false, "1"},
		{"both are down, with a known duration", soon, down, 503, middleware.Unavailable, false, "7"},
		{"outage, and the fallback is broken", down, errSecret, 503, middleware.Unavailable, false, "1"},
		{"broken", errSecret, nil, 503, middleware.Unavailable, false, "1"},
	}

	for _, tt := range tests {
		for _, wait := range []time.Duration{0, time.Second} {
			t.Run(fmt.Sprint(tt.name, "/", wait), func(t *testing.T) {
				var seen guardtest.Events
				primary, fallback := &stub{err: tt.primary}, &stub{err: tt.fallback}
				g := newGuard(t, primary, middleware.WithFallback(fallback), middleware.WithWait(wait), middleware.WithTTL(time.Minute), middleware.WithMaxQueue(7), middleware.WithObserver(seen.Observe))

				ran := false
				w := send(t, g, func(http.ResponseWriter, *http.Request) { ran = true })

				assert.Equal(t, tt.status, w.Code)
				assert.Equal(t, tt.reason == "", ran)
				assert.Equal(t, tt.after, w.Header().Get("Retry-After"))
				if tt.reason != "" {
					assert.Contains(t, w.Body.String(), fmt.Sprintf(`"reason":%q`, tt.reason))
					assert.NotContains(t, w.Body.String(), "stub")
					denied := guardtest.Of[lock.Denied](&seen)
					require.Len(t, denied, 1)
					if tt.primary == down && tt.status == 503 { // the event has both errors
						assert.ErrorIs(t, denied[0].Err, down)
						assert.ErrorIs(t, denied[0].Err, tt.fallback)
					}
				} else {
					assert.Equal(t, tt.underFallback, guardtest.Of[lock.Acquired](&seen)[0].Fallback)
				}

				assert.Equal(t, tt.primary == nil, primary.released != nil, "the primary's lease was released")
				assert.Equal(t, tt.fallback == nil && (tt.primary == nil || tt.primary == down), fallback.released != nil)

				if fallback.called { // the fallback gets the primary's options and the remaining wait
					assert.Equal(t, time.Minute, fallback.options.TTL)
					assert.Equal(t, 7, fallback.options.MaxQueue)
					assert.LessOrEqual(t, fallback.options.Wait, wait)
					assert.Equal(t, wait > 0, fallback.options.Wait > 0)
				}
			})
		}
	}
}

// The primary's lease ends while the request waits for the fallback. The handler must not run.
func TestLeaseLostDuringTheFallbackWaitRejectsTheRequest(t *testing.T) {
	for cause, status := range map[error]int{lock.ErrUnavailable: 503, lock.ErrExpired: 503, lock.ErrStolen: 503, lock.ErrInterrupted: 409} {
		t.Run(cause.Error(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var ctx context.Context
				primary, mem := guardtest.NewLosable(), memlock.New()
				held := hold(t, mem)
				g := newGuard(t, &leaseSpy{primary, &ctx}, middleware.WithFallback(mem))
				time.AfterFunc(time.Second, func() { synctest.Wait(); guardtest.Lose(ctx, cause) })

				w := send(t, g, func(http.ResponseWriter, *http.Request) { t.Error("the handler ran") })
				assert.Equal(t, status, w.Code)
				requireFree(t, primary)
				require.NoError(t, held.Release(t.Context()))
			})
		})
	}
}

// The handler gets the primary's lease.
func TestKeyIsHeldInBothPrimaryAndFallback(t *testing.T) {
	for _, opts := range [][]middleware.Option{nil, {middleware.WithMaxHold(time.Hour)}} {
		primary, mem := guardtest.NewPrimary(time.Hour), memlock.New()
		g := newGuard(t, primary, append(opts, middleware.WithFallback(mem))...)

		var after context.Context
		w := send(t, g, func(_ http.ResponseWriter, r *http.Request) {
			lease, ok := lock.From(r.Context())
			require.True(t, ok)
			assert.Equal(t, "u1", lease.Key())
			assert.Equal(t, r.Context(), lease.Context())
			assert.InDelta(t, time.Now().Add(time.Hour).UnixMicro(), lease.Fence(), 1e6)
			assert.Equal(t, 1, primary.Held())
			_, err := mem.Acquire(t.Context(), "u1", lock.Options{})
			assert.ErrorIs(t, err, lock.ErrBusy)
			after = r.Context()
		})

		require.Equal(t, http.StatusOK, w.Code)
		assert.ErrorIs(t, context.Cause(after), lock.ErrReleased)
		assert.Zero(t, primary.Held())
		requireFree(t, mem)
	}
}

func TestOnlyTheLossOfThePrimaryLeaseStopsTheHandler(t *testing.T) {
	var fallbackCtx context.Context
	fallback := &leaseSpy{Locker: guardtest.NewLosable(), ctx: &fallbackCtx}
	primary := guardtest.NewPrimary(0)
	g := newGuard(t, primary, middleware.WithFallback(fallback))
	w := send(t, g, func(_ http.ResponseWriter, r *http.Request) {
		guardtest.Lose(fallbackCtx, lock.ErrExpired)
		<-fallbackCtx.Done()
		assert.NoError(t, r.Context().Err())
	})
	assert.Equal(t, http.StatusOK, w.Code)

	w = send(t, g, func(_ http.ResponseWriter, r *http.Request) {
		primary.Forget()
		<-r.Context().Done()
		assert.ErrorIs(t, context.Cause(r.Context()), lock.ErrExpired)
	})
	assert.Equal(t, http.StatusServiceUnavailable, w.Code)
	requireFree(t, fallback)
}

// leaseSpy records the context of the latest lease.
type leaseSpy struct {
	lock.Locker
	ctx *context.Context
}

func (l *leaseSpy) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	lease, err := l.Locker.Acquire(ctx, key, o)
	if err == nil {
		*l.ctx = lease.Context()
	}
	return lease, err
}

// The running handler has lost its lease in the outage, or has started under the fallback. In both
// cases, the next request waits for that handler.
func TestFallbackSwitchWaitsForTheRunningHandler(t *testing.T) {
	tests := []struct {
		name       string
		first      error // the primary's result for the first request
		then       error // the primary's result for the later requests
		fallbackOn []bool
	}{
		{"into the outage", nil, lock.ErrUnavailable, []bool{false, true}},
		{"out of the outage", lock.ErrUnavailable, nil, []bool{true, false}},
		{"over a whole outage", nil, nil, []bool{false, false}},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var seen guardtest.Events
				primary := guardtest.NewPrimary(0)
				g := newGuard(t, primary, middleware.WithFallback(memlock.New()), middleware.WithObserver(seen.Observe))

				primary.Fail(tt.first)
				release := make(chan struct{})
				go send(t, g, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(204); <-release })
				synctest.Wait()

				primary.Forget()
				primary.Fail(tt.then)
				began := time.Now()
				w := send(t, g, nothing) // times out behind the first request
				assert.Equal(t, http.StatusTooManyRequests, w.Code)
				assert.Equal(t, middleware.DefaultWait, time.Since(began))
				assert.Zero(t, primary.Held(), "the primary's lease was released")

				second := make(chan *httptest.ResponseRecorder)
				go func() { second <- send(t, g, nothing) }()
				synctest.Wait()
				close(release)
				assert.Equal(t, http.StatusOK, (<-second).Code)

				var underFallback []bool
				for _, e := range guardtest.Of[lock.Acquired](&seen) {
					underFallback = append(underFallback, e.Fallback)
				}
				assert.Equal(t, tt.fallbackOn, underFallback)
			})
		})
	}
}

func TestPrimaryAndFallbackAreAlwaysReleased(t *testing.T) {
	tests := []struct {
		name    string
		h       http.HandlerFunc
		observe lock.Observer
	}{
		{"the handler panics", func(http.ResponseWriter, *http.Request) { panic("broken") }, nil},
		{"the handler ends its goroutine", func(http.ResponseWriter, *http.Request) { runtime.Goexit() }, nil},
		{"the handler releases", func(_ http.ResponseWriter, r *http.Request) {
			lease, _ := lock.From(r.Context())
			_ = lease.Release(r.Context())
			assert.ErrorIs(t, context.Cause(r.Context()), lock.ErrReleased)
		}, nil},
		{"the observer panics", nothing, func(_ context.Context, e lock.Event) { panic(e) }},
	}

	for _, tt := range tests {
		for _, down := range []error{nil, lock.ErrUnavailable} {
			t.Run(fmt.Sprint(tt.name, "/", down), func(t *testing.T) {
				primary, mem := guardtest.NewPrimary(0), memlock.New()
				primary.Fail(down)
				if tt.observe == nil {
					tt.observe = func(context.Context, lock.Event) {}
				}
				g := newGuard(t, primary, middleware.WithFallback(mem), middleware.WithObserver(tt.observe))

				done := make(chan struct{})
				go func() {
					defer close(done)
					defer func() { _ = recover() }()
					send(t, g, tt.h)
				}()
				<-done

				requireFree(t, mem)
				assert.Zero(t, primary.Held())
			})
		}
	}
}

// If an outage delays a record, the primary's lease stays held until the record is written. The
// fallback's lease must be released earlier, because the next requests need it.
func TestFallbackIsReleasedWhileARecordIsPending(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		defer link.Resume()
		locks, mem := sitetest.OpenLinkedLocks(t, link), memlock.New()
		g := newGuard(t, locks, middleware.WithFallback(mem),
			middleware.WithReplay(replay.New(locks, time.Minute)), middleware.WithObserver(new(guardtest.Events).Observe))

		recorded := post(nil)
		recorded.Header.Set("X-User-ID", "u1")
		recorded.Header.Set("Idempotency-Key", "k")

		resp := recordResponse(g, recorded, func(w http.ResponseWriter, _ *http.Request) {
			link.Silence()
			w.WriteHeader(http.StatusCreated)
		})
		require.Equal(t, http.StatusCreated, resp.Code)
		requireFree(t, mem)
	})
}

func TestMaxHoldAppliesUnderTheFallback(t *testing.T) {
	for _, down := range []error{nil, lock.ErrUnavailable} {
		synctest.Test(t, func(t *testing.T) {
			var seen guardtest.Events
			primary, mem := guardtest.NewPrimary(0), memlock.New()
			primary.Fail(down)
			g := newGuard(t, primary, middleware.WithFallback(mem), middleware.WithMaxHold(time.Minute), middleware.WithObserver(seen.Observe))

			w := send(t, g, func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })
			assert.Equal(t, http.StatusGatewayTimeout, w.Code)
			overran, acquired := guardtest.Of[lock.Overran](&seen), guardtest.Of[lock.Acquired](&seen)
			require.Len(t, overran, 1)
			assert.Equal(t, acquired[0].Fence, overran[0].Fence)
			requireFree(t, mem)
		})
	}
}

func TestOpenFallbackAllowsConcurrencyOnlyDuringAnOutage(t *testing.T) {
	var seen guardtest.Events
	primary := guardtest.NewPrimary(0)
	primary.Fail(lock.ErrUnavailable)
	g := newGuard(t, primary, middleware.WithFallback(lock.Open), middleware.WithWait(0), middleware.WithObserver(seen.Observe))

	w := send(t, g, func(_ http.ResponseWriter, r *http.Request) {
		lease, _ := lock.From(r.Context())
		assert.Zero(t, lease.Fence())
		assert.Equal(t, http.StatusOK, send(t, g, nothing).Code, "a concurrent request")
	})
	assert.Equal(t, http.StatusOK, w.Code)

	primary.Fail(nil)
	w = send(t, g, func(_ http.ResponseWriter, r *http.Request) {
		lease, _ := lock.From(r.Context())
		assert.NotZero(t, lease.Fence())
		assert.Equal(t, http.StatusTooManyRequests, send(t, g, nothing).Code, "a concurrent request after the outage")
	})
	assert.Equal(t, http.StatusOK, w.Code)
	assert.Equal(t, "lock.Open", guardtest.Of[lock.FallbackBegan](&seen)[0].Fallback)
}

func TestInvalidFallbackIsRejected(t *testing.T) {
	mem := memlock.New()
	losable := guardtest.NewLosable()
	for _, tt := range []struct {
		primary, fallback lock.Locker
		want              string
	}{
		{mem, mem, "middleware: WithFallback: it is the guard's own lock.Locker"},
		{losable, losable, "middleware: WithFallback: it is the guard's own lock.Locker"},
		{mem, nil, "middleware: WithFallback: the lock.Locker is nil"},
		{mem, (*memlock.Locker)(nil), "middleware: WithFallback: the lock.Locker is nil"},
		{mem, memlock.New(), ""},
		{incomparable{mem}, incomparable{mem}, ""}, // the guard cannot compare them
	} {
		_, err := middleware.NewGuard(tt.primary, user, middleware.WithFallback(tt.fallback))
		if tt.want == "" {
			assert.NoError(t, err)
			continue
		}
		assert.EqualError(t, err, tt.want)
	}
}

// incomparable is a Locker for which == panics.
type incomparable []lock.Locker

func (l incomparable) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	return l[0].Acquire(ctx, key, o)
}

func (l incomparable) Interrupt(ctx context.Context, key string) (bool, error) {
	return l[0].Interrupt(ctx, key)
}
