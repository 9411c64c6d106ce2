package peers_test

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/peers/fenced"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// BenchmarkLatency measures requests with distinct keys while Redis is some milliseconds away. It
// reports the median latency with hand-written redsync middleware, and that of each Locker as a
// ratio to it. The three alternate in short rounds, so that a busy machine affects all of them.
func BenchmarkLatency(b *testing.B) {
	server := redistest.Start(b)
	for _, roundTrip := range []time.Duration{time.Millisecond, 5 * time.Millisecond} {
		for _, rate := range []int{50, 500, 2000} {
			b.Run(fmt.Sprintf("%v/%d_per_s", roundTrip, rate), func(b *testing.B) {
				proxy := redistest.NewProxy(b, server.Addr())
				proxy.Late("\r\n", roundTrip) // every reply contains this text
				pods := guardedHandlers(b, proxy.Addr(), noContent)
				for _, pod := range pods {
					sendAtRate(b, pod, rate) // opens the connections
				}

				latencies := make(map[string][]time.Duration)
				for b.Loop() {
					for _, name := range slices.Sorted(maps.Keys(pods)) {
						latencies[name] = append(latencies[name], sendAtRate(b, pods[name], rate)...)
					}
				}

				baseline := medianSeconds(latencies["redsync"])
				b.ReportMetric(0, "ns/op")
				b.ReportMetric(baseline*1000, "redsync-ms")
				b.ReportMetric(medianSeconds(latencies["redislock"])/baseline, "redislock-ratio")
				b.ReportMetric(medianSeconds(latencies["redsynclock"])/baseline, "redsynclock-ratio")
			})
		}
	}
}

// BenchmarkOverhead reports the median time of sequential requests behind each kind of lock, with
// Redis on loopback. The locks alternate in rounds of 200 requests.
func BenchmarkOverhead(b *testing.B) {
	server := redistest.Start(b)
	client := redis.NewClient(&redis.Options{Addr: server.Addr()})
	defer client.Close()
	fencing, err := fenced.NewClient(b.Context(), client)
	require.NoError(b, err)

	pods := guardedHandlers(b, server.Addr(), noContent)
	pods["memlock"] = httplock.New(memlock.New(), keyfuncs.Header("User"))(noContent)
	pods["redsync+fence"] = behindRedsync(fencing, noContent)

	latencies := make(map[string][]time.Duration)
	for b.Loop() {
		for name, pod := range pods {
			for user := range 200 {
				latencies[name] = append(latencies[name], timeRequest(b, pod, user))
			}
		}
	}

	require.NoError(b, client.Get(b.Context(), "fence:lock:0").Err(), "the fence script has not run")
	b.ReportMetric(0, "ns/op")
	for name, times := range latencies {
		b.ReportMetric(medianSeconds(times)*1e6, name+"-µs")
	}
}

// guardedHandlers returns next behind each kind of lock.
func guardedHandlers(t testing.TB, addr string, next http.Handler) map[string]http.Handler {
	// The default pool of 10 connections for each core would make the hand-written middleware queue.
	large := redis.NewClient(&redis.Options{Addr: addr, PoolSize: 100})
	t.Cleanup(func() { _ = large.Close() })

	client := redis.NewClient(&redis.Options{Addr: addr})
	t.Cleanup(func() { _ = client.Close() })
	scripted, err := redislock.New(client, redislock.WithRestartGrace(0))
	require.NoError(t, err)
	t.Cleanup(func() { _ = scripted.Close() })
	polling, err := redsynclock.New(client)
	require.NoError(t, err)
	t.Cleanup(func() { _ = polling.Close() })

	return map[string]http.Handler{
		"redislock":   httplock.New(scripted, keyfuncs.Header("User"))(next),
		"redsynclock": httplock.New(polling, keyfuncs.Header("User"))(next),
		"redsync":     behindRedsync(large, next),
	}
}

var noContent = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNoContent) })

// behindRedsync returns next behind hand-written redsync middleware.
func behindRedsync(client redis.UniversalClient, next http.Handler) http.Handler {
	mutexes := redsync.New(goredis.NewPool(client))
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mutex := mutexes.NewMutex("lock:" + r.Header.Get("User"))
		if err := mutex.LockContext(r.Context()); err != nil {
			w.WriteHeader(http.StatusTooManyRequests)
			return
		}
		defer mutex.UnlockContext(context.WithoutCancel(r.Context()))
		next.ServeHTTP(w, r)
	})
}

// sendAtRate starts requests at random times for a quarter of a second, and returns their latencies.
// A request does not wait for earlier requests.
func sendAtRate(b *testing.B, pod http.Handler, perSecond int) []time.Duration {
	latencies := make([]time.Duration, perSecond/4)
	var requests sync.WaitGroup
	next := time.Now()
	for i := range latencies {
		next = next.Add(time.Duration(rand.ExpFloat64() * float64(time.Second) / float64(perSecond)))
		time.Sleep(time.Until(next))
		requests.Go(func() { latencies[i] = timeRequest(b, pod, i) })
	}
	requests.Wait()
	return latencies
}

func timeRequest(b *testing.B, pod http.Handler, user int) time.Duration {
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
	r.Header.Set("User", strconv.Itoa(user))
	start := time.Now()
	pod.ServeHTTP(w, r)
	took := time.Since(start)
	assert.Equal(b, http.StatusNoContent, w.Code)
	return took
}

func medianSeconds(times []time.Duration) float64 {
	slices.Sort(times)
	return times[len(times)/2].Seconds()
}
