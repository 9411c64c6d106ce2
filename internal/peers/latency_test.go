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
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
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
				pods := guardedHandlers(b, proxy.Addr())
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

// guardedHandlers returns an empty handler behind each kind of lock.
func guardedHandlers(b *testing.B, addr string) map[string]http.Handler {
	// The default pool of 10 connections for each core would make the hand-written middleware queue.
	large := redis.NewClient(&redis.Options{Addr: addr, PoolSize: 100})
	b.Cleanup(func() { _ = large.Close() })
	mutexes := redsync.New(goredis.NewPool(large))

	client := redis.NewClient(&redis.Options{Addr: addr})
	b.Cleanup(func() { _ = client.Close() })
	scripted, err := redislock.New(client, redislock.WithRestartGrace(0))
	require.NoError(b, err)
	b.Cleanup(func() { _ = scripted.Close() })
	polling, err := redsynclock.New(client)
	require.NoError(b, err)
	b.Cleanup(func() { _ = polling.Close() })

	handler := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNoContent) })
	return map[string]http.Handler{
		"redislock":   httplock.New(scripted, keyfuncs.Header("User"))(handler),
		"redsynclock": httplock.New(polling, keyfuncs.Header("User"))(handler),
		"redsync": http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			mutex := mutexes.NewMutex("lock:" + r.Header.Get("User"))
			if err := mutex.LockContext(r.Context()); err != nil {
				w.WriteHeader(http.StatusTooManyRequests)
				return
			}
			defer mutex.UnlockContext(context.WithoutCancel(r.Context()))
			handler(w, r)
		}),
	}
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
		requests.Go(func() {
			w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
			r.Header.Set("User", strconv.Itoa(i))
			start := time.Now()
			pod.ServeHTTP(w, r)
			latencies[i] = time.Since(start)
			assert.Equal(b, http.StatusNoContent, w.Code)
		})
	}
	requests.Wait()
	return latencies
}

func medianSeconds(times []time.Duration) float64 {
	slices.Sort(times)
	return times[len(times)/2].Seconds()
}
