//go:build full && !premerge

package redislock_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// Waiting, non-waiting and cancelled calls share a few connections.
func TestManyCancellationsDoNotAffectOtherCalls(t *testing.T) {
	server := redistest.Start(t)
	l, peer := open(t, dialPool(t, server.Addr(), 2)), open(t, server.Client())

	var all sync.WaitGroup
	for i := range 2000 {
		all.Go(func() {
			ctx, cancel := context.WithCancelCause(t.Context())
			defer cancel(nil)
			cancels := i%3 == 0
			if cancels {
				time.AfterFunc(time.Duration(i%50)*time.Millisecond, func() { cancel(errCancelled) })
			}
			locker := l
			if i%4 == 0 {
				locker = peer
			}

			lease, err := locker.Acquire(ctx, fmt.Sprint("key", i%20), lock.Options{Wait: time.Duration(i%5) * 100 * time.Millisecond})
			switch {
			case err == nil:
				assert.NoError(t, lease.Release(ctx))
			case cancels:
				assert.True(t, errors.Is(err, errCancelled) || errors.Is(err, lock.ErrBusy) || errors.Is(err, lock.ErrQueueFull), "%v", err)
			default:
				assert.True(t, errors.Is(err, lock.ErrBusy) || errors.Is(err, lock.ErrQueueFull), "%v", err)
			}
		})
	}

	all.Wait()
	require.Empty(t, server.Keys("*:lock"))
}

// After the outage, all calls succeed again.
func TestOutageFailsManyCallsWithinASecondOnASmallPool(t *testing.T) {
	for _, poolSize := range []int{1, 10} {
		t.Run(fmt.Sprint("pool of ", poolSize), func(t *testing.T) {
			b := startBackend(t)
			l := open(t, dialPool(t, b.proxy.Addr(), poolSize), defaultTimeout)
			release(t, acquire(t, l, "warm", lock.Options{}))

			b.proxy.BlackHole(true)
			for range 2 { // before and after the outage is detected
				var all sync.WaitGroup
				for i := range 300 {
					all.Go(func() {
						watch := testkit.StartStopwatch()
						_, err := l.Acquire(t.Context(), fmt.Sprint("key", i), lock.Options{Wait: time.Duration(i%3) * 10 * time.Second})
						assert.ErrorIs(t, err, lock.ErrUnavailable)
						assert.Less(t, watch.Stop(), time.Second)
					})
				}
				all.Wait()
			}

			b.proxy.BlackHole(false)
			require.Eventually(t, func() bool {
				lease, err := l.Acquire(t.Context(), "back", lock.Options{})
				return err == nil && lease.Release(t.Context()) == nil
			}, patience, time.Millisecond)

			b.proxy.Delay(10 * time.Millisecond)
			acquireMany(t, l, 40)
		})
	}
}

func TestRequestsWithABodyWaitForAConnection(t *testing.T) {
	b := startBackend(t)
	s := serve(t, dialPool(t, b.proxy.Addr(), 2), respondDone, middleware.WithWait(patience))
	s.post("warm").assertServed(t)
	b.proxy.Delay(10 * time.Millisecond)
	var all sync.WaitGroup
	for i := range 400 { // sequential batches of 128 take 20 ms each
		all.Go(func() { s.post(fmt.Sprint(i)).assertServed(t) })
	}
	all.Wait()
	require.Empty(t, s.log.String())
}

// The number of dials stays small during the outage and after the recovery, even with many
// callers.
func TestOutageCausesNoDialStorm(t *testing.T) {
	t.Parallel()
	for _, outage := range []failure{
		refused,
		{"accepted and closed", killed.begin, killed.over}, // by the proxy
	} {
		t.Run(outage.name, func(t *testing.T) {
			b := startBackend(t)
			var dials atomic.Int32
			client := newClient(t, &redis.Options{Addr: b.proxy.Addr(), PoolSize: 10, Dialer: func(ctx context.Context, network, addr string) (net.Conn, error) {
				dials.Add(1)
				return new(net.Dialer).DialContext(ctx, network, addr)
			}})
			l := open(t, client, defaultTimeout)
			require.Eventually(t, func() bool { return tryFree(t, l) }, patience, time.Millisecond)

			outage.begin(t, b)
			requireOutage(t, l)
			dials.Store(0)

			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			var served, denied atomic.Int32
			var all sync.WaitGroup
			for i := range 200 {
				all.Go(func() {
					for ctx.Err() == nil {
						lease, err := l.Acquire(ctx, fmt.Sprint(i), lock.Options{TTL: outageTTL, Wait: patience})
						switch {
						case err == nil:
							served.Add(1)
							assert.NoError(t, lease.Release(ctx))
						case ctx.Err() == nil:
							denied.Add(1)
							assert.ErrorIs(t, err, lock.ErrUnavailable)
						}
						pause(10 * time.Millisecond)
					}
				})
			}

			pause(2 * time.Second)
			require.Greater(t, denied.Load(), int32(1000))
			require.Less(t, dials.Load(), int32(100), "in two seconds of probes")

			dials.Store(0)
			outage.over(t, b)
			require.Eventually(t, func() bool { return served.Load() > 200 }, patience, time.Millisecond)
			require.Less(t, dials.Load(), int32(40), "the pool size must limit the dials")
			cancel()
			all.Wait()
		})
	}
}

// The calls wait for a free connection.
func TestManyStoreCallsAreNotAnOutage(t *testing.T) {
	seen := new(guardtest.Events)
	l := open(t, dialPool(t, redistest.Start(t).Addr(), 10), redislock.WithObserver(seen.Observe))
	id := func(i int) records.ID { return records.ID{Key: "key", Name: fmt.Sprint(i % 100)} }
	for i := range 100 {
		write(t, l.Records(), id(i), strings.Repeat("x", 1000))
	}

	var all sync.WaitGroup
	for i := range 5000 {
		all.Go(func() {
			r, err := l.Records().Get(t.Context(), id(i))
			assert.NoError(t, err)
			assert.NotNil(t, r)
		})
	}
	all.Wait()

	s := l.Reservations()
	for i := range 1000 {
		all.Go(func() {
			subject, r := fmt.Sprint("subject", i%100), reservationOf(1, manyTokens, manySlots)
			_, err := s.Reserve(t.Context(), subject, r)
			assert.NoError(t, err)
			assert.NoError(t, s.Settle(t.Context(), subject, r.ID, 2))
		})
	}
	all.Wait()

	require.Empty(t, guardtest.Of[lock.BackendFailed](seen))
	for i := range 100 {
		requireSpent(t, s, fmt.Sprint("subject", i), 20, 0)
	}
}
