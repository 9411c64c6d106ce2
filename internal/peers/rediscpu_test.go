package peers_test

import (
	"crypto/rand"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// BenchmarkRedisCPU reports the CPU time that Redis spends on one request with a free key. Each pod
// sends one request after another, so requests share no round trips, as in a large fleet. The kinds
// of middleware alternate in short rounds, so that a busy machine affects all of them.
func BenchmarkRedisCPU(b *testing.B) {
	const pods, requestsPerPod = 16, 50
	server := redistest.Start(b, "appendonly yes", "auto-aof-rewrite-percentage 0")
	fleets := make(map[string][]http.Handler)
	for range pods {
		for name, pod := range paymentHandlers(b, server.Addr()) {
			fleets[name] = append(fleets[name], pod)
		}
	}
	for _, fleet := range fleets {
		sendPayments(b, fleet, 5) // opens the connections
	}

	used := make(map[string]time.Duration)
	for b.Loop() {
		for name, fleet := range fleets {
			before := server.CPUTime()
			sendPayments(b, fleet, requestsPerPod)
			used[name] += server.CPUTime() - before
		}
	}

	b.ReportMetric(0, "ns/op")
	for name, total := range used {
		b.ReportMetric(total.Seconds()*1e6/float64(b.N*pods*requestsPerPod), name+"-µs")
	}
}

// paymentHandlers returns one pod's handler behind each kind of middleware.
func paymentHandlers(b *testing.B, addr string) map[string]http.Handler {
	rdb := dial(b, addr, redis.Options{})
	user := keyfuncs.Header("User")
	limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Requests(100, time.Hour)} }
	pay := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprintf(w, `{"id":%q,"status":"paid"}`, rand.Text())
	})

	handlers := map[string]http.Handler{"redsync": behindRedsync(rdb, pay)}
	for name, locks := range map[string]lock.Locker{
		"redsynclock": connect(b, func() (lock.Locker, error) { return redsynclock.New(rdb) }),
		"redislock":   connect(b, func() (lock.Locker, error) { return redislock.New(rdb) }),
	} {
		payments, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: user})
		require.NoError(b, err)
		budget, err := quota.For(locks, []quota.Scope{{Subject: user, Limits: limits}})
		require.NoError(b, err)

		handlers[name] = httplock.New(locks, user)(pay)
		handlers[name+"+Payments"] = httplock.Wrap(payments)(pay)
		handlers[name+"+quota"] = httplock.New(locks, user, middleware.WithQuota(budget))(pay)
	}
	return handlers
}

// sendPayments sends n requests to each pod. Each request has its own user.
func sendPayments(b *testing.B, pods []http.Handler, n int) {
	var clients sync.WaitGroup
	for _, pod := range pods {
		clients.Go(func() {
			for range n {
				r := httptest.NewRequest(http.MethodPost, "/pay", strings.NewReader(`{"amount":500}`))
				r.Header.Set("User", rand.Text())
				r.Header.Set("Idempotency-Key", rand.Text())
				w := httptest.NewRecorder()
				pod.ServeHTTP(w, r)
				assert.Equal(b, http.StatusOK, w.Code)
			}
		})
	}
	clients.Wait()
}
