package middleware_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

var errOutage = errors.Join(lock.ErrUnavailable, errors.New("connection refused"))

// fallbackEvents returns the FallbackBegan and FallbackEnded events in order.
func fallbackEvents(seen *guardtest.Events) []lock.Event {
	var found []lock.Event
	for _, e := range seen.All() {
		switch e.(type) {
		case lock.FallbackBegan, lock.FallbackEnded:
			found = append(found, e)
		}
	}
	return found
}

// The number of requests and a flapping primary cause no additional events.
func TestFallbackBeginsAndEndsOncePerOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var seen guardtest.Events
		primary := guardtest.NewPrimary(0)
		g := newGuard(t, primary, middleware.WithFallback(memlock.New()), middleware.WithObserver(seen.Observe))
		serve := func(n int) {
			var wg sync.WaitGroup
			for range n {
				wg.Go(func() { assert.Equal(t, http.StatusOK, send(t, g, nothing).Code) })
			}
			wg.Wait()
		}
		began := lock.FallbackBegan{Route: "POST /", Fallback: "memlock", Err: errOutage}

		serve(5)
		require.Empty(t, fallbackEvents(&seen))

		primary.Fail(errOutage)
		serve(10)
		require.Equal(t, []lock.Event{began}, fallbackEvents(&seen))

		for range 5 { // the primary flaps
			time.Sleep(500 * time.Millisecond)
			primary.Fail(nil)
			serve(3)
			time.Sleep(400 * time.Millisecond)
			primary.Fail(errOutage)
			serve(2)
		}
		require.Len(t, fallbackEvents(&seen), 1)

		primary.Fail(nil)
		time.Sleep(time.Second - 1)
		serve(10)
		require.Len(t, fallbackEvents(&seen), 1)

		time.Sleep(time.Nanosecond)
		serve(10)
		require.Equal(t, []lock.Event{began, lock.FallbackEnded{Route: "POST /", Fallback: "memlock", Requests: 20, After: 5500 * time.Millisecond}}, fallbackEvents(&seen))

		primary.Fail(errOutage) // a second outage
		serve(1)
		primary.Fail(nil)
		time.Sleep(time.Minute)
		serve(1)
		require.Equal(t, []lock.Event{began, lock.FallbackEnded{Route: "POST /", Fallback: "memlock", Requests: 1, After: time.Minute}}, fallbackEvents(&seen)[2:])

		primary.Fail(errOutage)
		serve(1)
		time.Sleep(time.Minute) // without requests, the guard cannot observe the primary
		serve(1)
		time.Sleep(time.Minute + 1)
		serve(1)
		require.Equal(t, []lock.Event{began, began}, fallbackEvents(&seen)[4:])
	})
}

// A busy reply also shows that the primary is available.
func TestFallbackEndsWithAnyReplyOfThePrimary(t *testing.T) {
	for _, reply := range []error{nil, lock.ErrBusy, lock.ErrQueueFull} {
		synctest.Test(t, func(t *testing.T) {
			var seen guardtest.Events
			primary := &stub{err: errOutage}
			g := newGuard(t, primary, middleware.WithFallback(memlock.New()), middleware.WithObserver(seen.Observe))
			send(t, g, nothing)

			primary.err = errors.New("not an answer")
			time.Sleep(time.Minute)
			send(t, g, nothing)
			require.Len(t, fallbackEvents(&seen), 1)

			primary.err = reply
			send(t, g, nothing)
			require.Len(t, fallbackEvents(&seen), 2)
		})
	}
}

func TestFallbackBeginsOnlyWhenARequestRuns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var seen guardtest.Events
		primary, fallback := &stub{err: errOutage}, &stub{err: lock.ErrUnavailable}
		g := newGuard(t, primary, middleware.WithFallback(fallback), middleware.WithObserver(seen.Observe))
		send(t, g, nothing)
		primary.err = nil
		time.Sleep(time.Minute)
		send(t, g, nothing)
		require.Empty(t, fallbackEvents(&seen))

		primary.err, fallback.err = errOutage, nil
		send(t, g, nothing)
		require.Len(t, fallbackEvents(&seen), 1)
		require.IsType(t, lock.FallbackBegan{}, seen.All()[len(seen.All())-2], "before Released")
	})
}

// A request acquires the key in the fallback after the outage has ended. The observer still gets
// exactly one FallbackBegan and one FallbackEnded.
func TestFallbackEventsStayPairedAfterALateAcquire(t *testing.T) {
	for _, reported := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			var seen guardtest.Events
			primary, mem := guardtest.NewPrimary(0), memlock.New()
			g, err := middleware.NewGuard(primary, func(r *http.Request) (string, error) { return r.URL.Path, nil },
				middleware.WithFallback(mem), middleware.WithWait(time.Minute), middleware.WithObserver(seen.Observe))
			require.NoError(t, err)
			send := func(path string) {
				g.Serve(httptest.NewRecorder(), request(t, http.MethodPost, path), http.HandlerFunc(nothing))
			}

			held, err := mem.Acquire(t.Context(), "/late", lock.Options{})
			require.NoError(t, err)
			primary.Fail(errOutage)
			done := make(chan struct{})
			go func() { defer close(done); send("/late") }()
			synctest.Wait()
			if reported {
				send("/other")
			}

			primary.Fail(nil)
			time.Sleep(2 * time.Second)
			send("/other") // the outage is over
			before := 0
			if reported {
				before = 2
			}
			require.Len(t, fallbackEvents(&seen), before)

			require.NoError(t, held.Release(t.Context()))
			<-done
			send("/other")
			require.Len(t, fallbackEvents(&seen), 2)
			require.IsType(t, lock.FallbackBegan{}, fallbackEvents(&seen)[0])
			require.IsType(t, lock.FallbackEnded{}, fallbackEvents(&seen)[1])
		})
	}
}

// An observer can call the guard that sent the event.
func TestFallbackObserverIsCalledWithoutAMutex(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g *middleware.Guard
		primary := guardtest.NewPrimary(0)
		inside := 0
		g = newGuard(t, primary, middleware.WithFallback(lock.Open), middleware.WithObserver(func(_ context.Context, e lock.Event) {
			switch e.(type) {
			case lock.FallbackBegan:
				inside++
				assert.Equal(t, http.StatusOK, send(t, g, nothing).Code)
			case lock.FallbackEnded:
				inside++
				assert.Equal(t, http.StatusTooManyRequests, send(t, g, nothing).Code) // the key is held
			}
		}))

		primary.Fail(errOutage)
		send(t, g, nothing)
		primary.Fail(nil)
		time.Sleep(time.Second)
		send(t, g, nothing)
		assert.Equal(t, 2, inside)
	})
}
