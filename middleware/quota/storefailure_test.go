package quota_test

import (
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// limitedPod serves h under one limit, and returns the function that sends a request.
func limitedPod(t *testing.T, locks lock.Locker, store *redislock.Locker, limit quota.Limit, h http.HandlerFunc, opts ...middleware.Option) func(...change) sitetest.Answer {
	budget := quota.New(store, keyfuncs.Path, func(*http.Request) []quota.Limit { return []quota.Limit{limit} })
	srv := sitetest.Serve(t, httplock.New(locks, keyfuncs.Path, append(opts, middleware.WithQuota(budget))...)(h), false)
	return func(changes ...change) sitetest.Answer {
		a := sitetest.Post(srv.Client(), srv.URL, changes...)
		assert.NoError(t, a.Err)
		return a
	}
}

func openRedsync(t *testing.T, client *redis.Client) lock.Locker {
	locks, err := redsynclock.New(client, redsynclock.WithTimeout(patience))
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, locks.Close()) })
	return locks
}

func TestRedisFillsAfterTheLockIsGranted(t *testing.T) {
	t.Parallel()
	for name, admitted := range map[string]bool{"redislock": false, "redsynclock": false, "fallback": true, "memlock": true} {
		t.Run(name, func(t *testing.T) {
			server := redistest.Start(t)
			store := sitetest.OpenLocks(t, server)
			var seen guardtest.Events
			opts := []middleware.Option{middleware.WithObserver(func(ctx context.Context, e lock.Event) {
				if _, ok := e.(lock.Acquired); ok {
					assert.NoError(t, server.Client().ConfigSet(ctx, "maxmemory", "1").Err())
				}
				seen.Observe(ctx, e)
			})}
			var locks lock.Locker = store
			switch name {
			case "redsynclock":
				locks = openRedsync(t, server.Client())
			case "fallback":
				opts = append(opts, middleware.WithFallback(memlock.New()))
			case "memlock":
				locks = memlock.New()
			}
			a := limitedPod(t, locks, store, quota.Requests(10, time.Minute), guardtest.Nothing, opts...)()
			if !admitted {
				require.Equal(t, http.StatusServiceUnavailable, a.StatusCode)
				return
			}
			require.Equal(t, http.StatusOK, a.StatusCode)
			require.Equal(t, []lock.Unprotected{{Feature: "quota", Cause: "store_unavailable"}}, guardtest.Of[lock.Unprotected](&seen))
		})
	}
}

func TestLostChargeIsReported(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	store := sitetest.OpenLocks(t, server)
	var seen guardtest.Events
	kill := func(http.ResponseWriter, *http.Request) { server.Kill() }
	a := limitedPod(t, memlock.New(), store, quota.Requests(10, time.Minute), kill, middleware.WithObserver(seen.Observe))()
	require.Equal(t, http.StatusOK, a.StatusCode)
	require.Empty(t, guardtest.Of[lock.Unprotected](&seen), "the charge is still pending")
	require.NoError(t, store.Close())
	require.Equal(t, []lock.Unprotected{{Feature: "quota", Cause: "charge_lost"}}, guardtest.Of[lock.Unprotected](&seen))
}

func TestRetryIsNotDeniedTheQuotaThatItsFirstAttemptUses(t *testing.T) {
	t.Parallel()
	server, gate := redistest.Start(t), guardtest.NewGate()
	pod := func() func(...change) sitetest.Answer {
		store := sitetest.OpenLocks(t, server)
		return limitedPod(t, openRedsync(t, server.Client()), store, quota.Requests(1, quota.PerMonth(nil)), gate.Before(guardtest.Nothing),
			middleware.WithReplay(replay.New(store, time.Minute)), middleware.WithJoin(join.New(nil)), middleware.WithWait(time.Second))
	}
	first, second, done := pod(), pod(), make(chan sitetest.Answer)
	go func() { done <- first(set("Idempotency-Key", "k")) }()
	<-gate.Begun
	assert.Contains(t, second(set("Idempotency-Key", "k")).Text, middleware.InProgress)
	assert.Contains(t, second(set("Idempotency-Key", "other")).Text, middleware.InsufficientQuota)
	gate.Open()
	require.Equal(t, http.StatusOK, (<-done).StatusCode)
}
