//go:build full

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

	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestExhaustedPoolReportsOverloadInTime(t *testing.T) {
	const callers = 1500 // more than batches of 128 can serve in 0.8 s
	b := startBackend(t)
	l := open(t, dialPool(t, b.proxy.Addr(), 1), defaultTimeout)
	release(t, acquire(t, l, "warm", lock.Options{}))
	b.proxy.Delay(100 * time.Millisecond)

	var all sync.WaitGroup
	var rejected atomic.Int32
	for i := range callers {
		all.Go(func() {
			watch := testkit.StartStopwatch()
			lease, err := l.Acquire(t.Context(), fmt.Sprint("key", i), lock.Options{})
			assert.Less(t, watch.Stop(), 2*time.Second)
			if err != nil {
				assert.ErrorIs(t, err, lag.ErrOverloaded)
				assert.NotErrorIs(t, err, lock.ErrBusy, "nobody else wants the key")
				assert.ErrorContains(t, err, "pool is too small")
				rejected.Add(1)
				return
			}
			assert.NoError(t, lease.Release(t.Context()))
		})
	}
	all.Wait()

	require.Positive(t, rejected.Load())
	require.Less(t, rejected.Load(), int32(callers))
	require.Empty(t, b.Keys("*:tombstones"), "the rejected calls must have sent nothing")
}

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

// Calls that do not fit into a batch wait for a later one, for as long as their Wait allows.
func TestManyCallsOnASlowLinkAreNotAnOutage(t *testing.T) {
	b := startBackend(t)
	seen := new(guardtest.Events)
	l := open(t, dialPool(t, b.proxy.Addr(), 2), redislock.WithObserver(seen.Observe), defaultTimeout)
	release(t, acquire(t, l, "warm", lock.Options{}))
	b.proxy.Delay(60 * time.Millisecond)
	acquireMany(t, l, 1000) // eight sequential batches, so the last waits longer than a call's timeout
	require.Empty(t, seen.All())
}

// If a call is cancelled while it waits for a connection, no other call fails. A
// non-waiting call behind a waiting call returns without waiting as long.
func TestCallWaitingForAConnectionDoesNotAffectOthers(t *testing.T) {
	b := startBackend(t)
	l := open(t, dialPool(t, b.proxy.Addr(), 1), defaultTimeout)
	release(t, acquire(t, l, "warm", lock.Options{}))
	b.proxy.Delay(100 * time.Millisecond)

	var all sync.WaitGroup
	for i := range 1500 { // sequential batches of 128 take more than two seconds
		all.Go(func() {
			lease, err := l.Acquire(t.Context(), fmt.Sprint("other", i), lock.Options{Wait: patience})
			if assert.NoError(t, err) {
				assert.NoError(t, lease.Release(t.Context()))
			}
		})
	}

	ctx, cancel := context.WithCancelCause(t.Context())
	time.AfterFunc(100*time.Millisecond, func() { cancel(errCancelled) })
	_, err := l.Acquire(ctx, "key", lock.Options{Wait: patience})
	require.ErrorIs(t, err, errCancelled)

	for range 5 {
		all.Go(func() { // one call is the head of the local queue and waits for a connection
			lease, err := l.Acquire(t.Context(), "key", lock.Options{Wait: patience})
			if assert.NoError(t, err) {
				assert.NoError(t, lease.Release(t.Context()))
			}
		})
	}

	for range 5 {
		all.Go(func() {
			watch := testkit.StartStopwatch()
			lease, err := l.Acquire(t.Context(), "key", lock.Options{})
			assert.Less(t, watch.Stop(), 2*time.Second)
			if err == nil {
				assert.NoError(t, lease.Release(t.Context()))
			}
		})
	}
	all.Wait()
}

func TestReleasesDoNotStarveRenewals(t *testing.T) {
	b := startBackend(t)
	l := open(t, dialPool(t, b.proxy.Addr(), 2))
	held := acquire(t, l, "held", lock.Options{TTL: time.Second})
	leases := make([]lock.Lease, 600)
	for i := range leases {
		leases[i] = acquire(t, l, fmt.Sprint("key", i), lock.Options{TTL: longTTL})
	}

	b.proxy.Delay(100 * time.Millisecond)
	var all sync.WaitGroup
	for _, lease := range leases { // six sequential batches take longer than the TTL
		all.Go(func() { assert.NoError(t, lease.Release(t.Context())) })
	}
	all.Wait()
	require.NoError(t, context.Cause(held.Context()))
	release(t, held)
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

func TestStoresReportOverloadIfThePoolIsExhausted(t *testing.T) {
	proxy := redistest.NewProxy(t, redistest.Start(t).Addr())
	l := open(t, dialPool(t, proxy.Addr(), 1), defaultTimeout)
	s, recordStore := l.Reservations(), l.Records()
	reserve(t, s, "subject", reservationOf(1, manyTokens))
	_, err := recordStore.Get(t.Context(), record)
	require.NoError(t, err)
	proxy.Delay(100 * time.Millisecond)

	for name, call := range map[string]func() error{
		"reserve": reservationCalls(t, s, "", "", "")["reserve"],
		"get":     recordCalls(t, recordStore)["get"],
	} {
		errs := make(chan error, 500) // more than the batches can serve in 0.8 s
		for range cap(errs) {
			go func() { errs <- call() }()
		}

		rejected := 0
		for range cap(errs) {
			if err := receive(t, errs); err != nil {
				require.ErrorIs(t, err, lag.ErrOverloaded, name)
				require.NotErrorIs(t, err, lock.ErrBusy, name)
				rejected++
			}
		}
		require.Positive(t, rejected, name)
	}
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
