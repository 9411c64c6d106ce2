package peers_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
)

// The caller's context expires while its command is in transit. redsync uses the same context for
// the clean-up, so the clean-up is never sent. The command still arrives, and the key stays locked
// without a holder until its TTL ends.
//
// By default, go-redis ignores the context and waits until its read timeout. With
// ContextTimeoutEnabled the call returns in time, but the key also stays locked.
func TestHazardAbandonedAcquireLeavesTheKeyLocked(t *testing.T) {
	t.Parallel()
	plain := []struct {
		name   string
		client redis.Options
	}{
		{"redsync", redis.Options{}},
		{"redsync with ContextTimeoutEnabled", redis.Options{ContextTimeoutEnabled: true}},
	}

	for _, c := range plain {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			server, proxy := start(t)
			rs := newRedsync(t, dial(t, proxy.Addr(), c.client))
			m := rs.NewMutex("key", redsync.WithExpiry(longTTL))

			proxy.Hold(true)
			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			defer cancel()
			require.Error(t, m.LockContext(ctx))

			proxy.Hold(false)
			require.Eventually(t, func() bool { return len(server.Keys("key")) == 1 }, patience, time.Millisecond)

			_, err := m.Unlock()
			requireTaken(t, err) // The mutex has not kept the token.
			peer := newRedsync(t, server.Client()).NewMutex("key", redsync.WithTries(5))
			requireTaken(t, peer.Lock())
			assert.Greater(t, server.Client().PTTL(t.Context(), "key").Val(), longTTL/2)
		})
	}

	t.Run("redislock", func(t *testing.T) {
		t.Parallel()
		server, proxy := start(t)
		l := newRedislock(t, dial(t, proxy.Addr(), redis.Options{}))
		peer := newRedislock(t, server.Client())
		monitor := server.Monitor(t)

		proxy.Hold(true)
		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
		defer cancel()
		_, err := l.Acquire(ctx, "key", lock.Options{TTL: longTTL, Wait: longTTL})
		require.ErrorIs(t, err, context.DeadlineExceeded)

		proxy.Hold(false)
		require.Eventually(t, func() bool { // Only the acquire command contains the fence key.
			for _, call := range monitor.Calls().TopLevel() {
				if slices.Contains(call.Args, "reqlock:{key}:fence") {
					return true
				}
			}
			return false
		}, patience, 10*time.Millisecond)

		lease := acquire(t, peer, "key", lock.Options{Wait: patience})
		require.NoError(t, lease.Release(t.Context()))
		require.Empty(t, server.Keys("*:lock"))
	})
}

// Redis grants the lock, but the connection fails before the reply arrives. go-redis repeats the
// SET NX, which finds the key of the first attempt. redsync reports the key as taken, although no
// other client has held it. redsync then deletes the key, so a further try would succeed.
func TestHazardLostReplyIsReportedAsTaken(t *testing.T) {
	t.Parallel()
	t.Run("redsync", func(t *testing.T) {
		t.Parallel()
		server, proxy := start(t)
		rs := newRedsync(t, dial(t, proxy.Addr(), redis.Options{}))
		m := rs.NewMutex("key", redsync.WithExpiry(longTTL))

		proxy.DropReplies(true)
		result := begin(m.TryLock)
		require.Eventually(t, func() bool { return len(server.Keys("key")) == 1 }, patience, time.Millisecond)

		cut(proxy)
		requireTaken(t, requireResult(t, result, patience))
		require.Empty(t, server.Keys("key"))
	})

	t.Run("redislock", func(t *testing.T) {
		t.Parallel()
		server, proxy := start(t)
		l := newRedislock(t, dial(t, proxy.Addr(), redis.Options{}))

		proxy.DropReplies(true)
		var lease lock.Lease
		result := begin(func() (err error) {
			lease, err = l.Acquire(t.Context(), "key", lock.Options{TTL: longTTL})
			return err
		})
		require.Eventually(t, func() bool { return len(server.Keys(lockKey)) == 1 }, patience, time.Millisecond)

		cut(proxy)
		// The Locker repeats the command and finds its own lock. If that takes too long, the
		// result is unknown and Acquire returns ErrUnavailable.
		if err := requireResult(t, result, patience); err != nil {
			require.ErrorIs(t, err, lock.ErrUnavailable)
			require.NotErrorIs(t, err, lock.ErrBusy)
			return
		}
		require.NoError(t, lease.Release(t.Context()))
	})
}

// cut closes the connections whose replies are dropped, even if a reply has not arrived yet.
// New connections work normally.
func cut(proxy *redistest.Proxy) {
	proxy.Hold(true)
	proxy.CutAll()
	proxy.DropReplies(false)
	proxy.Hold(false)
}

// The holder calls Extend, and no reply arrives. Extend has no timeout of its own, so it blocks for
// two attempts of go-redis, which take ten seconds. Meanwhile another client gets the key. The
// holder can detect the loss only by comparing Until with the clock.
func TestHazardExtendBlocksAfterTheLockExpires(t *testing.T) {
	t.Parallel()
	ttl := 5 * time.Second
	t.Run("redsync", func(t *testing.T) {
		t.Parallel()
		server, proxy := start(t)
		rs := newRedsync(t, dial(t, proxy.Addr(), redis.Options{}))
		m := rs.NewMutex("key", redsync.WithExpiry(ttl))
		require.NoError(t, m.Lock())

		proxy.BlackHole(true)
		extension := begin(func() error { _, err := m.Extend(); return err })
		peer := newRedsync(t, server.Client()).NewMutex("key", redsync.WithTries(1000))
		require.NoError(t, peer.Lock())
		assert.False(t, returned(extension), "Extend returned before the peer got the key")

		proxy.BlackHole(false)
		requireTaken(t, requireResult(t, extension, patience))
	})

	t.Run("redislock", func(t *testing.T) {
		t.Parallel()
		server, proxy := start(t)
		l := newRedislock(t, dial(t, proxy.Addr(), redis.Options{}))
		peer := newRedislock(t, server.Client())
		lease := acquire(t, l, "key", lock.Options{TTL: ttl})

		proxy.BlackHole(true)
		next := acquire(t, peer, "key", lock.Options{Wait: 2 * ttl})
		assert.ErrorIs(t, context.Cause(lease.Context()), lock.ErrLost)
		require.ErrorIs(t, lease.Release(t.Context()), lock.ErrLost)
		require.NoError(t, next.Release(t.Context()))
	})
}

// An eviction, an operator or a restart without data deletes the lock. Another client then acquires
// and releases the key, so Extend finds the key free.
//
// A plain mutex reports the failure. With WithSetNXOnExtend, which redsync offers for servers that
// restart often, Extend takes the key again and reports success. The holder cannot detect the overlap.
func TestHazardExtendSilentlyRetakesALostLock(t *testing.T) {
	t.Parallel()
	plain := []struct {
		name    string
		options []redsync.Option
		silent  bool
	}{
		{"redsync", nil, false},
		{"redsync with WithSetNXOnExtend", []redsync.Option{redsync.WithSetNXOnExtend()}, true},
	}

	for _, c := range plain {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			server, _ := start(t)
			rs := newRedsync(t, server.Client())
			m := rs.NewMutex("key", c.options...)
			require.NoError(t, m.Lock())

			require.NoError(t, server.Client().Del(t.Context(), "key").Err())
			other := rs.NewMutex("key")
			require.NoError(t, other.Lock())
			_, err := other.Unlock()
			require.NoError(t, err)

			extended, err := m.Extend()
			if !c.silent {
				require.False(t, extended)
				requireTaken(t, err)
				require.Empty(t, server.Keys("key"))
				return
			}
			require.NoError(t, err)
			require.True(t, extended)
			require.Equal(t, m.Value(), server.Client().Get(t.Context(), "key").Val())
		})
	}

	t.Run("redislock", func(t *testing.T) {
		t.Parallel()
		server, _ := start(t)
		l, peer := newRedislock(t, server.Client()), newRedislock(t, server.Client())
		lease := acquire(t, l, "key", lock.Options{TTL: 3 * time.Second})

		require.NoError(t, server.Client().Del(t.Context(), lockKey).Err())
		other := acquire(t, peer, "key", lock.Options{})
		require.NoError(t, other.Release(t.Context()))

		select {
		case <-lease.Context().Done():
		case <-time.After(patience):
		}
		require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrLost)
		require.Empty(t, server.Keys("*:lock"))
	})
}

// Valid returns the state at the time when Redis replied, even if the lock expires before the reply
// arrives. redsync has deprecated Valid for this reason. Until, Lock and Extend are correct, because
// they count from before the command was sent.
func TestHazardValidIsTrueAfterTheLockExpires(t *testing.T) {
	t.Parallel()
	ttl, oneWay := 2*time.Second, 1500*time.Millisecond
	t.Run("redsync", func(t *testing.T) {
		t.Parallel()
		_, proxy := start(t)
		rs := newRedsync(t, dial(t, proxy.Addr(), redis.Options{}))
		m := rs.NewMutex("key", redsync.WithExpiry(ttl))
		require.NoError(t, m.Lock())

		proxy.Delay(oneWay)
		//lint:ignore SA1019 the test shows the hazard of this deprecated method
		valid, err := m.Valid()
		require.NoError(t, err)
		require.True(t, valid)
		require.Less(t, m.Until(), time.Now())
	})

	t.Run("redislock", func(t *testing.T) {
		t.Parallel()
		server, proxy := start(t)
		l := newRedislock(t, dial(t, proxy.Addr(), redis.Options{}))

		proxy.Delay(100 * time.Millisecond)
		_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: 150 * time.Millisecond})
		require.ErrorIs(t, err, lock.ErrUnavailable, "the grant arrived after its TTL")
		require.Eventually(t, func() bool { return len(server.Keys(lockKey)) == 0 }, patience, time.Millisecond)
	})
}

// failureLimit is twice the time in which redislock must fail, and less than half the time that redsync takes.
const failureLimit = 2 * time.Second

// In these outages, commands get neither a reply nor an error.
var outages = []struct {
	name       string
	begin, end func(*redistest.Server, *redistest.Proxy)
}{
	{"black hole", func(_ *redistest.Server, p *redistest.Proxy) { p.BlackHole(true) }, func(_ *redistest.Server, p *redistest.Proxy) { p.BlackHole(false) }},
	{"stopped", func(s *redistest.Server, _ *redistest.Proxy) { s.Pause() }, func(s *redistest.Server, _ *redistest.Proxy) { s.Resume() }},
}

// With a deadline of 200 ms, every call still waits for the read timeout of go-redis, which is five
// seconds. go-redis then does not retry, because the deadline has passed. ContextTimeoutEnabled is
// off by default. It removes this hazard for deadlines, but not for cancelled contexts.
func TestHazardCallsIgnoreTheContextDeadline(t *testing.T) {
	t.Parallel()
	for _, outage := range outages {
		t.Run("redsync/"+outage.name, func(t *testing.T) {
			t.Parallel()
			server, proxy := start(t)
			rs := newRedsync(t, dial(t, proxy.Addr(), redis.Options{}))
			held := rs.NewMutex("held", redsync.WithExpiry(longTTL))
			require.NoError(t, held.Lock())

			outage.begin(server, proxy)
			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			defer cancel()
			deadline := time.After(failureLimit)
			results := []<-chan error{
				begin(func() error { return rs.NewMutex("try").TryLockContext(ctx) }),
				begin(func() error { return rs.NewMutex("lock").LockContext(ctx) }),
				begin(func() error { _, err := held.ExtendContext(ctx); return err }),
				begin(func() error { _, err := held.UnlockContext(ctx); return err }),
			}
			<-deadline
			for _, result := range results {
				assert.False(t, returned(result))
			}

			outage.end(server, proxy)
			for _, result := range results {
				_ = requireResult(t, result, patience)
			}
		})

		t.Run("redislock/"+outage.name, func(t *testing.T) {
			t.Parallel()
			server, proxy := start(t)
			l := newRedislock(t, dial(t, proxy.Addr(), redis.Options{}))
			held := acquire(t, l, "held", lock.Options{TTL: longTTL})

			outage.begin(server, proxy)
			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			defer cancel()
			acquires := []<-chan error{
				begin(func() error { _, err := l.Acquire(ctx, "try", lock.Options{}); return err }),
				begin(func() error { _, err := l.Acquire(ctx, "lock", lock.Options{Wait: longTTL}); return err }),
			}
			release := begin(func() error { return held.Release(ctx) })
			for _, result := range acquires {
				assert.ErrorIs(t, requireResult(t, result, failureLimit), context.DeadlineExceeded)
			}
			assert.ErrorIs(t, requireResult(t, release, failureLimit), lock.ErrUnavailable)
			outage.end(server, proxy)
		})
	}
}

// If a caller waits until its deadline, it gets ErrFailed both for a held key and for an outage.
// redsync returns the cause only after the last of its tries.
func TestHazardOutageLooksLikeAHeldKey(t *testing.T) {
	t.Parallel()
	t.Run("redsync", func(t *testing.T) {
		t.Parallel()
		server, proxy := start(t)
		require.NoError(t, newRedsync(t, server.Client()).NewMutex("key", redsync.WithExpiry(longTTL)).Lock())
		rs := newRedsync(t, dial(t, proxy.Addr(), redis.Options{}))
		lockFor := func(d time.Duration) error {
			ctx, cancel := context.WithTimeout(t.Context(), d)
			defer cancel()
			return rs.NewMutex("key").LockContext(ctx)
		}
		require.Equal(t, redsync.ErrFailed, lockFor(500*time.Millisecond))

		proxy.Refuse(true)
		proxy.CutAll()
		require.Equal(t, redsync.ErrFailed, lockFor(500*time.Millisecond))
	})

	t.Run("redislock", func(t *testing.T) {
		t.Parallel()
		server, proxy := start(t)
		held := acquire(t, newRedislock(t, server.Client()), "key", lock.Options{TTL: longTTL})
		l := newRedislock(t, dial(t, proxy.Addr(), redis.Options{}))
		_, err := l.Acquire(t.Context(), "key", lock.Options{Wait: 500 * time.Millisecond})
		require.ErrorIs(t, err, lock.ErrBusy)

		proxy.Refuse(true)
		proxy.CutAll()
		_, err = l.Acquire(t.Context(), "key", lock.Options{Wait: 500 * time.Millisecond})
		require.ErrorIs(t, err, lock.ErrUnavailable)
		require.NotErrorIs(t, err, lock.ErrBusy)
		require.NoError(t, held.Release(t.Context()))
	})
}
