package middleware_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// internal/e2e/stalls tests the option with real stores and all features.
func TestOutageWait(t *testing.T) {
	const limit = 5 * time.Second
	for name, fallback := range map[string]bool{"then 503": false, "then the fallback": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				locks, afterLimit := guardtest.NewPrimary(0), http.StatusServiceUnavailable
				opts := []middleware.Option{middleware.WithOutageWait(limit), middleware.WithObserver(new(guardtest.Events).Observe)}
				if fallback {
					opts, afterLimit = append(opts, middleware.WithFallback(memlock.New())), http.StatusOK
				}
				g, err := middleware.NewGuard(locks, keyfuncs.Path, opts...)
				require.NoError(t, err)

				expect := func(status int, after time.Duration, why string) {
					t.Helper()
					w, start := httptest.NewRecorder(), time.Now()
					g.Serve(w, httptest.NewRequest(http.MethodPost, "/", nil), http.HandlerFunc(guardtest.Nothing))
					require.Equal(t, status, w.Code, why)
					require.WithinDuration(t, start.Add(after), time.Now(), 100*time.Millisecond, why)
				}
				stall := func() {
					locks.Fail(lock.ErrUnavailable)
					time.AfterFunc(2*time.Second, func() { locks.Fail(nil) })
				}

				stall()
				expect(http.StatusOK, 2*time.Second, "a short stall")

				locks.Fail(lock.ErrUnavailable)
				expect(afterLimit, limit, "the start of a long outage")
				time.Sleep(time.Second)
				expect(afterLimit, 0, "an outage that has lasted longer than the limit")

				time.Sleep(time.Hour)
				stall()
				expect(http.StatusOK, 2*time.Second, "a stall after a recovery that no request has seen")

				locks.Fail(&lock.UnavailableError{Err: lock.ErrUnavailable, After: time.Minute})
				expect(afterLimit, 0, "an outage that is known to be long")
			})
		})
	}
}

// A queueingLocker keeps its callers waiting until it opens, and rejects them during each outage.
type queueingLocker struct {
	lock.Locker
	outages []time.Time // the starts of outages of one second
	opens   time.Time
}

func (l queueingLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	for _, start := range l.outages {
		if time.Since(start) < time.Second {
			time.Sleep(time.Until(start))
			return nil, lock.ErrUnavailable
		}
	}
	time.Sleep(time.Until(l.opens))
	return l.Locker.Acquire(ctx, key, o)
}

func TestOutageWaitCountsOnlyTheTimeInOutages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		locks := queueingLocker{memlock.New(), []time.Time{start, start.Add(7 * time.Second)}, start.Add(9 * time.Second)}
		guard := httplock.New(locks, keyfuncs.Path, middleware.WithWait(time.Minute), middleware.WithOutageWait(5*time.Second))
		status := make(chan int)
		for range 2 { // the first request meets both outages, and the second only the later one
			go func() { status <- postKeyed(t.Context(), guard(http.HandlerFunc(guardtest.Nothing)), "k").Code }()
			time.Sleep(3 * time.Second)
		}
		require.Equal(t, []int{http.StatusOK, http.StatusOK}, []int{<-status, <-status})
	})
}

func TestOutageWaitBoundsTheWaitingRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const bound, extra = 10_000, 3
		locks := guardtest.NewPrimary(0)
		g, err := middleware.NewGuard(locks, keyfuncs.Path, middleware.WithOutageWait(10*time.Millisecond))
		require.NoError(t, err)

		locks.Fail(lock.ErrUnavailable)
		r, ended := httptest.NewRequest(http.MethodPost, "/", nil), make(chan bool, bound+extra)
		for range bound + extra {
			go func() { ended <- g.Serve(httptest.NewRecorder(), r.WithContext(t.Context()), http.NotFoundHandler()) }()
		}
		synctest.Wait()
		require.Len(t, ended, extra)
	})
}

// A stallingLocker grants keys, but needs a whole timeout to release them.
type stallingLocker struct{ lock.Locker }

func (l stallingLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	lease, err := l.Locker.Acquire(ctx, key, o)
	return stallingLease{lease}, err
}

type stallingLease struct{ lock.Lease }

func (l stallingLease) Release(ctx context.Context) error {
	time.Sleep(750 * time.Millisecond)
	return l.Lease.Release(ctx)
}

type stallingRecorder struct{ middleware.Recorder }

func (stallingRecorder) Claim(http.ResponseWriter, *http.Request, middleware.Entry, uint64) (middleware.Claim, error) {
	time.Sleep(750 * time.Millisecond)
	return nil, lock.ErrUnavailable
}

func TestOutageUnderTheLockCostsOneTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks, start := memlock.New(), time.Now()
		guard := httplock.New(stallingLocker{locks}, keyfuncs.Path, middleware.WithReplay(stallingRecorder{replay.New(nil, time.Hour)}))
		require.Equal(t, http.StatusServiceUnavailable, postKeyed(t.Context(), guard(http.NotFoundHandler()), "k").Code)
		require.Less(t, time.Since(start), time.Second)
		lease, err := locks.Acquire(t.Context(), "/", lock.Options{Wait: time.Second})
		require.NoError(t, err, "the key is still released")
		require.NoError(t, lease.Release(t.Context()))
	})
}

// A failingStore fails the store calls of a Budget or a Recorder with err.
type failingStore struct{ err error }

func (s failingStore) Plan(*http.Request, func() ([]byte, error)) (middleware.Spending, error) {
	return s, nil
}
func (s failingStore) Look(context.Context) error                     { return s.err }
func (s failingStore) Reserve(context.Context) (lock.Reserved, error) { return lock.Reserved{}, s.err }
func (s failingStore) Begin(w http.ResponseWriter, r *http.Request) (http.ResponseWriter, *http.Request) {
	return w, r
}
func (s failingStore) Settle(context.Context, error) lock.Settled { return lock.Settled{} }

// A failingRecorder is a Recorder whose Replay returns replay and whose Claim returns err.
type failingRecorder struct {
	failingStore
	replay error
}

func (r failingRecorder) Plan(*http.Request) (middleware.Plan, error) {
	return middleware.Plan{Records: true, Key: "key"}, nil
}
func (r failingRecorder) Replay(http.ResponseWriter, *http.Request, middleware.Entry) error {
	return r.replay
}
func (r failingRecorder) Claim(http.ResponseWriter, *http.Request, middleware.Entry, uint64) (middleware.Claim, error) {
	return nil, r.err
}

// A store that is overloaded returns ErrBusy. That is not an outage, so the guard responds with 429
// and does not use the fallback.
func TestBusyStoreIsNotAnOutage(t *testing.T) {
	for err, want := range map[error]int{lock.ErrBusy: http.StatusTooManyRequests, lock.ErrUnavailable: http.StatusServiceUnavailable} {
		s := failingStore{fmt.Errorf("store: %w", err)}
		for name, o := range map[string]middleware.Option{
			"reserve": middleware.WithQuota(s),
			"replay":  middleware.WithReplay(failingRecorder{s, s.err}),
			"claim":   middleware.WithReplay(failingRecorder{s, middleware.ErrNoRecord}),
		} {
			t.Run(fmt.Sprint(name, " ", want), func(t *testing.T) {
				require.Equal(t, want, send(t, newGuard(t, memlock.New(), o), nothing).Code)
				if err == lock.ErrBusy {
					require.Equal(t, want, send(t, newGuard(t, memlock.New(), o, middleware.WithFallback(lock.Open)), nothing).Code)
				}
			})
		}
	}
}
