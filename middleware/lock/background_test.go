package lock_test

import (
	"context"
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
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// This file runs the code of ExampleDo_afterTheHandler, which docs/guides/jobs.md quotes.

const shipPath = "/orders/042/ship"

func shipRoute(locks lock.Locker, handler http.HandlerFunc) http.Handler {
	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(keyfuncs.PathValue("order")))
	mux := http.NewServeMux()
	mux.Handle("POST /orders/{order}/ship", httplock.New(locks, key, middleware.WithDetach(time.Minute))(handler))
	return mux
}

func post(handler http.Handler, target string) (status int) {
	w := httptest.NewRecorder()
	handler.ServeHTTP(w, httptest.NewRequest(http.MethodPost, target, nil))
	return w.Code
}

// receipts runs and counts the background work for order 42.
type receipts struct {
	duration   time.Duration // of one run
	result     error         // of each run
	background sync.WaitGroup
	runs       atomic.Int32
}

func (r *receipts) handler(locks lock.Locker) http.HandlerFunc {
	return sendReceiptLater(locks, &r.background, 42, func(context.Context) error {
		r.runs.Add(1)
		time.Sleep(r.duration)
		return r.result
	})
}

// accept sends n concurrent requests to the order's route. Their work queues behind the last request.
func (r *receipts) accept(t *testing.T, locks lock.Locker, n int) {
	route := shipRoute(locks, func(w http.ResponseWriter, req *http.Request) {
		time.Sleep(time.Millisecond)
		r.handler(locks)(w, req)
	})

	var clients sync.WaitGroup
	for range n {
		clients.Go(func() { assert.Equal(t, http.StatusAccepted, post(route, shipPath)) })
	}
	clients.Wait()
}

// awaitRuns waits for all background work, and returns the number of runs.
func (r *receipts) awaitRuns() int {
	r.background.Wait()
	return int(r.runs.Load())
}

func openLinkedLocker(t *testing.T) (*redsynclock.Locker, *bubble.Link) {
	link := bubble.NewStore(t, bubble.Single).NewLink()
	locks, err := redsynclock.New(link.Client(), redsynclock.WithObserver(func(context.Context, lock.Event) {}))
	require.NoError(t, err)
	t.Cleanup(func() { _ = locks.Close() }) // Close can fail during an outage.
	return locks, link
}

func TestWorkAfterTheHandlerHoldsTheRoutesKey(t *testing.T) {
	for _, restOfHandler := range []time.Duration{0, 5 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			locks := memlock.New()
			var background sync.WaitGroup
			var sentAfter time.Duration
			start := time.Now()
			startWork := sendReceiptLater(locks, &background, 42, func(ctx context.Context) error {
				time.Sleep(time.Minute)
				assert.NoError(t, ctx.Err())
				sentAfter = time.Since(start)
				return nil
			})
			route := shipRoute(locks, func(w http.ResponseWriter, r *http.Request) {
				startWork(w, r)
				time.Sleep(restOfHandler)
			})

			assert.Equal(t, http.StatusAccepted, post(route, shipPath))
			synctest.Wait()
			assert.Equal(t, http.StatusTooManyRequests, post(route, shipPath))

			background.Wait()
			assert.Equal(t, restOfHandler+time.Minute, sentAfter)
		})
	}
}

func TestWorkAfterWebhooksForOneOrderRunsInSequence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		guard, err := preset.Webhook(locks, preset.WebhookConfig{
			Source:  "bank",
			EventID: keyfuncs.Query("event"),
			Verify:  func(*http.Request, []byte) error { return nil },
		})
		require.NoError(t, err)
		work := receipts{duration: time.Second}
		webhook := httplock.Wrap(guard)(work.handler(locks))
		start := time.Now()

		for _, event := range []string{"a", "b", "c", "d"} {
			assert.Equal(t, http.StatusAccepted, post(webhook, "/webhooks?event="+event))
		}
		assert.Equal(t, 4, work.awaitRuns())
		assert.Equal(t, 4*time.Second, time.Since(start))
	})
}

func TestWorkAfterTheHandlerWaitsForSlowJobs(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		locks, _ := openLinkedLocker(t)
		work := receipts{duration: 18 * time.Second}

		work.accept(t, locks, 6)
		assert.Equal(t, 6, work.awaitRuns())
	})
}

func TestWorkAfterTheHandlerSurvivesAStallOfRedis(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		locks, link := openLinkedLocker(t)
		work := receipts{duration: time.Second}
		work.accept(t, locks, 6)
		synctest.Wait()

		link.Silence()
		time.Sleep(4 * time.Second)
		link.Resume()
		assert.Equal(t, 6, work.awaitRuns())
	})
}

func TestWorkAfterTheHandlerSurvivesAFullQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const jobs = lock.DefaultMaxQueue + 10
		work := receipts{duration: time.Second}
		handler := work.handler(memlock.New())

		for range jobs {
			post(handler, shipPath)
		}
		assert.Equal(t, jobs, work.awaitRuns())
	})
}

func TestWorkAfterTheHandlerIsNotRepeatedAfterItHasStarted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		work := receipts{result: lock.ErrUnavailable} // as from an inner lock.Do

		work.accept(t, memlock.New(), 1)
		assert.Equal(t, 1, work.awaitRuns())
	})
}

func TestWorkAfterTheHandlerGivesUpAfterTenMinutes(t *testing.T) {
	for name, outage := range map[string]time.Duration{"busy key": 0, "outage and then a busy key": 4 * time.Second, "outage": time.Hour} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				locks, link := openLinkedLocker(t)
				_, err := locks.Acquire(t.Context(), "order:42", lock.Options{})
				require.NoError(t, err)
				link.Silence()
				defer time.AfterFunc(outage, link.Resume).Stop()
				var work receipts
				start := time.Now()

				post(work.handler(locks), shipPath)
				assert.Zero(t, work.awaitRuns())
				assert.WithinDuration(t, start.Add(10*time.Minute), time.Now(), 2*time.Second)
			})
		})
	}
}

func TestWorkAfterTheHandlerThatHangsFreesItsKeyAtTheLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit = 5 * time.Minute
		locks := memlock.New()
		var background sync.WaitGroup
		defer background.Wait()
		hang := func(ctx context.Context) error {
			select {
			case <-ctx.Done():
			case <-time.After(24 * time.Hour): // ends the test if the sample has no limit
			}
			return ctx.Err()
		}

		start := time.Now()
		post(sendReceiptLater(locks, &background, 42, hang), shipPath)
		synctest.Wait() // The work now holds the key.

		lease, err := locks.Acquire(t.Context(), "order:42", lock.Options{Wait: 2 * limit})
		require.NoError(t, err)
		assert.Equal(t, limit, time.Since(start))
		assert.NoError(t, lease.Release(t.Context()))
	})
}
