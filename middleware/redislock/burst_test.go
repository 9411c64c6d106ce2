// One process must answer the requests in four seconds, so other tests must not take the CPU.

//go:build full && !crowded && !premerge

package redislock_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// Many requests share one key and a few connections. Each request must be served or
// rejected in time, no release may be slow, and no locks, memory or goroutines may leak.
func TestFiveThousandRequestsOnOneKey(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}

	const (
		requests = 5000
		rounds   = 4
		wait     = time.Second
	)
	cases := []struct {
		name   string
		pods   int
		queue  int
		reason middleware.Reason // reason for most rejections
	}{
		{"short queue", 1, 0, middleware.QueueFull},
		{"long queue", 1, requests, middleware.Busy},
		{"two pods", 2, requests, middleware.Busy},
	}

	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			server := redistest.Start(t)
			var seen atomic.Pointer[guardtest.Events] // events of the current round
			observe := func(ctx context.Context, e lock.Event) { seen.Load().Observe(ctx, e) }
			var inside atomic.Int32
			work := http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
				assert.EqualValues(t, 1, inside.Add(1), "concurrent holders")
				<-time.After(time.Millisecond)
				inside.Add(-1)
			})

			var releases slowest
			var pods []http.Handler
			for range c.pods {
				l := timedLocker{open(t, dialPool(t, server.Addr(), 10), redislock.WithObserver(observe)), &releases}
				guard := httplock.New(l, keyfuncs.Header("X-User-ID"), middleware.WithWait(wait),
					middleware.WithMaxQueue(c.queue), middleware.WithObserver(observe))
				pods = append(pods, guard(work))
			}

			var second footprint
			for round := range rounds {
				seen.Store(new(guardtest.Events))
				var latency slowest
				served := sendConcurrently(t, pods, requests, &latency)
				acquired, released, denied := countEvents(t, seen.Load())
				t.Logf("%d served, %v rejected, slowest response %v, slowest release so far %v", served, denied, &latency, &releases)

				assert.Less(t, latency.get(), wait+maxRelease)
				assert.Equal(t, served, acquired)
				assert.Equal(t, served, released)
				assert.Positive(t, served)
				assert.Positive(t, denied[c.reason])
				delete(denied, c.reason)
				delete(denied, middleware.Busy) // on a slow machine, waits time out even in a short queue
				assert.Empty(t, denied)
				require.Empty(t, server.Keys("*:lock"))

				seen.Store(nil)
				if now := measureFootprint(); round == 1 {
					second = now
				} else if round == rounds-1 {
					now.requireFlat(t, second, 256<<10)
				}
			}

			assert.Less(t, releases.get(), maxRelease)
		})
	}
}

// sendConcurrently distributes n concurrent requests evenly over the pods, and returns how
// many were served. All other requests must get a 429 with Retry-After.
func sendConcurrently(t *testing.T, pods []http.Handler, n int, latency *slowest) (served int) {
	t.Helper()
	responses := make([]*httptest.ResponseRecorder, n)
	gate := make(chan struct{})
	var all sync.WaitGroup

	for i := range responses {
		r := httptest.NewRequest(http.MethodPost, "/", nil)
		r.Header.Set("X-User-ID", "key")
		w := httptest.NewRecorder()
		responses[i] = w
		all.Go(func() {
			<-gate
			start := time.Now()
			pods[i%len(pods)].ServeHTTP(w, r)
			latency.record(time.Since(start))
		})
	}
	close(gate)
	all.Wait()

	for _, w := range responses {
		if w.Code == http.StatusOK {
			served++
			continue
		}
		require.Equal(t, http.StatusTooManyRequests, w.Code, w.Body)
		seconds, err := strconv.Atoi(w.Header().Get("Retry-After"))
		require.NoError(t, err)
		require.Positive(t, seconds)
	}
	return served
}

// countEvents counts acquires, releases and rejections. It fails the test on any other
// event, such as a lost lease or an outage, and on a failed release.
func countEvents(t *testing.T, seen *guardtest.Events) (acquired, released int, denied map[middleware.Reason]int) {
	t.Helper()
	denied = make(map[middleware.Reason]int)
	for _, e := range seen.All() {
		switch e := e.(type) {
		case lock.Acquired:
			acquired++
		case lock.Released:
			require.NoError(t, e.Err)
			released++
		case lock.Denied:
			denied[middleware.Reason(e.Reason)]++
		default:
			require.Failf(t, "unexpected event", "%T %+v", e, e)
		}
	}
	return acquired, released, denied
}
