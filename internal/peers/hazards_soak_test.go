//go:build soak

package peers_test

import (
	"context"
	"errors"
	"os/exec"
	"sync"
	"testing"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
)

// The waiters poll through the connection pool that the holder needs for its release. The release
// queues behind them for as long as redsync lets each command wait. That is a twentieth of the TTL:
// 0.4 s by default and 3 s here. A release with a shorter deadline is never sent, and the key stays
// locked until its TTL ends.
func TestHazardManyWaitersDelayTheRelease(t *testing.T) {
	const waiters = 1000
	smallPool := redis.Options{PoolSize: 2}
	oneWay := 5 * time.Millisecond

	t.Run("redsync", func(t *testing.T) {
		server, proxy := start(t)
		client := dial(t, proxy.Addr(), smallPool)
		rs := newRedsync(t, client)
		newMutex := func() *redsync.Mutex { return rs.NewMutex("key", redsync.WithExpiry(longTTL)) }
		held := newMutex()
		require.NoError(t, held.Lock())

		proxy.Delay(oneWay)
		var group sync.WaitGroup
		ctx, stopWaiting := context.WithCancel(t.Context())
		for range waiters {
			group.Go(func() { assert.Error(t, newMutex().LockContext(ctx)) })
		}
		require.Eventually(t, func() bool { return client.PoolStats().PendingRequests > waiters*3/4 }, patience, time.Millisecond)

		bounded, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := held.UnlockContext(bounded)
		assert.ErrorIs(t, err, context.DeadlineExceeded)
		assert.Greater(t, server.Client().PTTL(t.Context(), "key").Val(), longTTL/2)

		stopWaiting()
		group.Wait()
	})

	t.Run("redislock", func(t *testing.T) {
		_, proxy := start(t)
		l := newRedislock(t, dial(t, proxy.Addr(), smallPool))
		held := acquire(t, l, "key", lock.Options{TTL: longTTL})

		proxy.Delay(oneWay)
		var group sync.WaitGroup
		ctx, stopWaiting := context.WithCancel(t.Context())
		for range waiters {
			group.Go(func() {
				lease, err := l.Acquire(ctx, "key", lock.Options{TTL: longTTL, Wait: longTTL, MaxQueue: waiters})
				if err == nil {
					assert.NoError(t, lease.Release(ctx))
					return
				}
				assert.ErrorIs(t, err, context.Canceled)
			})
		}
		require.Eventually(t, func() bool {
			_, err := l.Acquire(t.Context(), "key", lock.Options{})
			busy, ok := errors.AsType[*lock.BusyError](err)
			return ok && busy.Ahead > waiters*3/4
		}, patience, time.Millisecond)

		startedAt := time.Now()
		assert.NoError(t, held.Release(t.Context()))
		assert.Less(t, time.Since(startedAt), time.Second)

		stopWaiting()
		group.Wait()
	})
}

// Without a deadline, TryLock waits for two read timeouts of go-redis: one for the command and one
// for the clean-up. Lock takes 32 times as long. redsync limits each command to a twentieth of the
// TTL, but go-redis applies that limit only with ContextTimeoutEnabled.
func TestHazardTryLockBlocksForTenSecondsInAnOutage(t *testing.T) {
	t.Parallel()
	t.Run("redsync", func(t *testing.T) {
		t.Parallel()
		_, proxy := start(t)
		m := newRedsync(t, dial(t, proxy.Addr(), redis.Options{})).NewMutex("key")

		proxy.BlackHole(true)
		startedAt := time.Now()
		require.Error(t, requireResult(t, begin(m.TryLock), 2*patience))
		assert.Greater(t, time.Since(startedAt), 8*time.Second)
	})

	t.Run("redislock", func(t *testing.T) {
		t.Parallel()
		_, proxy := start(t)
		l := newRedislock(t, dial(t, proxy.Addr(), redis.Options{}))

		proxy.BlackHole(true)
		for _, wait := range []time.Duration{0, longTTL} {
			result := begin(func() error {
				_, err := l.Acquire(t.Context(), "key", lock.Options{Wait: wait})
				return err
			})
			require.ErrorIs(t, requireResult(t, result, failureLimit), lock.ErrUnavailable)
		}
	})
}

// Extend writes the time that Until reads, without synchronization. A program that renews in the
// background and calls Until in the foreground needs its own mutex.
//
// Each subtest builds a separate program with the race detector, because a race in this process
// would fail the test.
func TestHazardUntilRacesWithExtend(t *testing.T) {
	const report = "WARNING: DATA RACE"
	run := func(t *testing.T, program string) *proctest.Process {
		server := redistest.Start(t)
		bin := proctest.Build(t, "github.com/reqlock/reqlock/internal/peers/testdata/"+program, "-race")
		return proctest.Start(t, exec.Command(bin, server.Addr()))
	}

	t.Run("redsync", func(t *testing.T) {
		t.Parallel()
		p := run(t, "redsync")
		require.NotZero(t, p.ExitCode())
		assert.Contains(t, p.Output(), report)
		assert.Contains(t, p.Output(), "redsync/v4.(*Mutex).Until()")
	})

	t.Run("redislock", func(t *testing.T) {
		t.Parallel()
		p := run(t, "redislock")
		require.Zero(t, p.ExitCode())
		assert.NotContains(t, p.Output(), report)
	})
}
