//go:build full && !premerge

package httplock_test

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
)

// A load sends requests at a fixed rate, without waiting for earlier responses.
type load struct {
	stop func()

	mu       sync.Mutex
	running  map[*time.Time]bool // start times of the requests that have no reply yet
	replies  []reply
	baseline []reply // one unguarded request per four guarded ones, to measure the machine's latency
}

// load starts perSecond requests per second, spread over the given number of keys.
func (s *service) load(perSecond, keys int) *load {
	transport := &http.Transport{MaxIdleConnsPerHost: perSecond}
	client := &http.Client{Transport: transport}
	ctx, cancel := context.WithCancel(s.t.Context())
	l := &load{running: make(map[*time.Time]bool)}
	var all sync.WaitGroup

	post := func(key string, replies *[]reply) {
		l.mu.Lock()
		start := new(time.Now())
		l.running[start] = true
		l.mu.Unlock()
		a := s.post(client, key)
		l.mu.Lock()
		defer l.mu.Unlock()
		*replies = append(*replies, a)
		delete(l.running, start)
	}

	all.Go(func() {
		tick := time.NewTicker(time.Second / time.Duration(perSecond))
		defer tick.Stop()
		for n := 0; ; n++ {
			select {
			case <-tick.C:
			case <-ctx.Done():
				return
			}
			all.Go(func() { post(fmt.Sprint("key", n%keys), &l.replies) })
			if n%4 == 0 {
				all.Go(func() { post(unguarded, &l.baseline) })
			}
		}
	})

	l.stop = sync.OnceFunc(func() { cancel(); all.Wait(); transport.CloseIdleConnections() })
	s.t.Cleanup(l.stop)
	return l
}

// awaitReplies waits until all requests that started before until have their replies.
func (l *load) awaitReplies(t *testing.T, until time.Time) {
	t.Helper()
	require.Eventually(t, func() bool {
		l.mu.Lock()
		defer l.mu.Unlock()
		for start := range l.running {
			if start.Before(until) {
				return false
			}
		}
		return true
	}, testkit.LongTimeout, time.Millisecond, "a request got no reply")
}

// between returns the replies to the requests that started in the interval, in order.
func (l *load) between(from, until time.Time) (found []reply) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return between(l.replies, from, until)
}

// unguarded is like between, for the unguarded requests.
func (l *load) unguarded(from, until time.Time) []reply {
	l.mu.Lock()
	defer l.mu.Unlock()
	return between(l.baseline, from, until)
}

func between(replies []reply, from, until time.Time) (found []reply) {
	for _, a := range replies {
		if a.start.After(from) && a.start.Before(until) {
			found = append(found, a)
		}
	}
	slices.SortFunc(found, func(a, b reply) int { return a.start.Compare(b.start) })
	return found
}

func statuses(replies []reply) map[int]int {
	n := make(map[int]int)
	for _, a := range replies {
		n[a.status]++
	}
	return n
}

// percentile returns the p-th percentile of the latencies.
func percentile(replies []reply, p int) time.Duration {
	took := make([]time.Duration, len(replies))
	for i, a := range replies {
		took[i] = a.took
	}
	slices.Sort(took)
	return took[(len(took)-1)*p/100]
}

// requireWithinASecond checks that every request in the interval got 200 or 503 within a second
// plus the highest latency of the unguarded requests.
func requireWithinASecond(t *testing.T, l *load, from, until time.Time) (all []reply) {
	t.Helper()
	all = l.between(from, until)
	bound := time.Second + percentile(l.unguarded(from, until), 100)
	for _, a := range all {
		require.Contains(t, []int{http.StatusOK, http.StatusServiceUnavailable}, a.status, a.body)
		require.Less(t, a.withoutLag, bound)
	}
	return all
}

// requireServed checks that all requests that start after by are served. The fastest one must take
// less than half a second plus the highest latency of the unguarded requests.
func requireServed(t *testing.T, l *load, by time.Time) {
	t.Helper()
	time.Sleep(time.Until(by.Add(500 * time.Millisecond)))
	// A stalled machine may not have sent a request yet.
	require.Eventually(t, func() bool {
		return len(l.between(by, time.Now())) > 0 && len(l.unguarded(by, time.Now())) > 0
	}, testkit.LongTimeout, time.Millisecond, "no request got a reply")

	until := time.Now()
	l.awaitReplies(t, until)
	served := l.between(by, until)
	require.Equal(t, map[int]int{http.StatusOK: len(served)}, statuses(served))
	fastest := slices.MinFunc(served, func(a, b reply) int { return cmp.Compare(a.withoutLag, b.withoutLag) })
	require.Less(t, fastest.withoutLag, 500*time.Millisecond+percentile(l.unguarded(by, until), 100))
}

// While Redis flaps, every request gets 200 or 503 within a second. The test is serial, because
// the other load tests can delay the breaker's probe until the next outage.
func TestFlappingUnderLoad(t *testing.T) {
	server := redistest.Start(t)
	proxy := redistest.NewProxy(t, server.Addr())
	s := serve(t, newClient(t, proxy.Addr()))
	l := s.load(200, 50)

	began := time.Now()
	for i := range 10 {
		proxy.Refuse(i%2 == 0)
		proxy.CutAll()
		from := time.Now()
		time.Sleep(time.Duration(200+50*i) * time.Millisecond)
		if i%2 > 0 && i > 4 { // Redis has been available for at least two of the breaker's probe intervals.
			until := time.Now()
			l.awaitReplies(t, until) // Otherwise the next outage would fail the running requests.
			require.NotZero(t, statuses(l.between(from, until))[http.StatusOK], "no request was served while Redis was available")
		}
	}

	requireServed(t, l, time.Now())
	requireWithinASecond(t, l, began, time.Now().Add(-time.Second))
	require.Zero(t, s.overlaps)
}

// Many requests for one key get 429 and never 503 from a healthy Redis, with or without a wait.
func TestContentionIsNotAnOutage(t *testing.T) {
	server := redistest.Start(t)
	for name, wait := range map[string]time.Duration{"no wait": 0, "a short wait": 20 * time.Millisecond} {
		t.Run(name, func(t *testing.T) {
			s := serve(t, newClient(t, server.Addr()), middleware.WithWait(wait))
			l := s.load(1000, 1)
			time.Sleep(2 * time.Second)
			l.stop()

			n := statuses(l.between(time.Time{}, time.Now()))
			require.Positive(t, n[http.StatusTooManyRequests])
			require.Positive(t, n[http.StatusOK])
			require.Len(t, n, 2)
			require.Zero(t, s.overlaps)
		})
	}
}
