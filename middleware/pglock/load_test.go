package pglock_test

import (
	"context"
	"crypto/rand"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// A load runs for loadWarmUp, which fills the queues, and is then measured for loadWindow.
const loadWarmUp, loadWindow = 2 * time.Second, 3 * time.Second

// BenchmarkOverload sends distinct recorded payments to one pod with default options.
// It measures the capacity with 512 clients, and then offers three times that rate.
func BenchmarkOverload(b *testing.B) {
	for _, roundTrip := range []time.Duration{5 * time.Millisecond, 50 * time.Millisecond} {
		b.Run("roundtrip="+roundTrip.String(), func(b *testing.B) { benchmarkOverload(b, roundTrip) })
	}
}

func benchmarkOverload(b *testing.B, roundTrip time.Duration) {
	url := pgtest.Start(b, "fsync=on").URL("postgres")
	admin := migrated(b, url)
	pool, proxy := proxied(b, url)
	proxy.Delay(roundTrip / 2)

	logged := pglock.WithObserver(lock.LogTo(nil)) // an outage explains a low figure
	store := openStore(b, pool, defaultTimeout, logged)
	guard := httplock.New(open(b, pool, defaultTimeout, logged), keyfuncs.Header("Idempotency-Key"),
		middleware.WithReplay(replay.NewWithStore(store, time.Hour)),
		middleware.WithObserver(func(context.Context, lock.Event) {}))
	handler := guard(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { receipt.Send(w) }))

	var completed atomic.Int64
	template := httptest.NewRequest(http.MethodPost, "/pay", nil) // parsed once, because the clients share the pod's CPU
	pay := func() {
		w, r := httptest.NewRecorder(), *template
		r.Header = http.Header{"Idempotency-Key": {rand.Text()}}
		if handler.ServeHTTP(w, &r); w.Code == http.StatusCreated {
			completed.Add(1)
		}
	}

	measure := func(load func(ctx context.Context, clients *sync.WaitGroup)) (perSecond float64) {
		var clients sync.WaitGroup
		defer clients.Wait()
		ctx, stop := context.WithCancel(b.Context())
		defer stop()

		clients.Go(func() { load(ctx, &clients) })
		time.Sleep(loadWarmUp)
		before, start := completed.Load(), time.Now()
		time.Sleep(loadWindow)
		return float64(completed.Load()-before) / time.Since(start).Seconds()
	}

	for b.Loop() {
		capacity := measure(func(ctx context.Context, clients *sync.WaitGroup) {
			for range 512 {
				clients.Go(func() {
					for ctx.Err() == nil {
						pay()
					}
				})
			}
		})

		overloaded := measure(func(ctx context.Context, clients *sync.WaitGroup) {
			for sent, start := 0.0, time.Now(); ctx.Err() == nil; time.Sleep(time.Millisecond) {
				for due := 3 * capacity * time.Since(start).Seconds(); sent < due; sent++ {
					clients.Go(pay)
				}
			}
		})

		b.ReportMetric(capacity, "payments/s")
		b.ReportMetric(overloaded, "overloaded-payments/s")
	}

	_ = store.Close() // waits for pending writes
	b.ReportMetric(float64(int(completed.Load())-count(b, admin, "reqlock_records WHERE state = 'written'")), "unrecorded")
}
