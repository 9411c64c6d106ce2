package peers_test

import (
	"context"
	"testing"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// Tests that mostly wait run in parallel. The tests that start many waiters or a compiler run alone,
// because TestHazardExtendBlocksAfterTheLockExpires has a small margin: a lease ends only a
// hundredth of its TTL before the key expires in Redis.
func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	patience = 10 * time.Second // timeout for expected events, long enough for a slow machine
	longTTL  = time.Minute      // longer than any test, so no key expires
)

// lockKey is the Redis key in which redislock stores the lock "key". redsync uses "key" itself.
const lockKey = "reqlock:{key}:lock"

func start(t *testing.T) (*redistest.Server, *redistest.Proxy) {
	server := redistest.Start(t)
	return server, redistest.NewProxy(t, server.Addr())
}

func dial(t testing.TB, addr string, o redis.Options) *redis.Client {
	o.Addr = addr
	client := redis.NewClient(&o)
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// newRedsync sets up redsync as its documentation shows, and opens a connection.
func newRedsync(t *testing.T, client *redis.Client) *redsync.Redsync {
	t.Helper()
	rs := redsync.New(goredis.NewPool(client))
	warm := rs.NewMutex("warm")
	require.NoError(t, warm.Lock())
	_, err := warm.Unlock()
	require.NoError(t, err)
	return rs
}

// newRedislock returns a Locker that has an open connection.
func newRedislock(t *testing.T, client *redis.Client) *redislock.Locker {
	t.Helper()
	l, err := redislock.New(client, redislock.WithObserver(func(context.Context, lock.Event) {}))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	require.NoError(t, acquire(t, l, "warm", lock.Options{}).Release(t.Context()))
	return l
}

func acquire(t *testing.T, l lock.Locker, key string, o lock.Options) lock.Lease {
	t.Helper()
	lease, err := l.Acquire(t.Context(), key, o)
	require.NoError(t, err)
	return lease
}

func requireTaken(t *testing.T, err error) {
	t.Helper()
	var taken *redsync.ErrTaken
	require.ErrorAs(t, err, &taken)
}

// begin runs call in a new goroutine. The test must receive the result.
func begin(call func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- call() }()
	return result
}

// requireResult waits at most d for the result of a call.
func requireResult(t *testing.T, result <-chan error, d time.Duration) error {
	t.Helper()
	select {
	case err := <-result:
		return err
	case <-time.After(d):
		require.Fail(t, "no result", "after %v", d)
		return nil
	}
}

// returned reports whether a call has a result.
func returned(result <-chan error) bool { return len(result) > 0 }
