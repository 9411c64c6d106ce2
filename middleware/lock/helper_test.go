package lock_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// A recordingLocker records the key and the Wait of each Acquire.
type recordingLocker struct {
	*memlock.Locker
	keys  []string
	waits []time.Duration
	ttls  []time.Duration
}

func (l *recordingLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	l.keys, l.waits = append(l.keys, key), append(l.waits, o.Wait)
	l.ttls = append(l.ttls, o.TTL)
	return l.Locker.Acquire(ctx, key, o)
}

func hold(t *testing.T, l lock.Locker, key string) lock.Lease {
	t.Helper()
	lease, err := l.Acquire(context.WithoutCancel(t.Context()), key, lock.Options{})
	require.NoError(t, err)
	return lease
}

func requireFree(t *testing.T, l lock.Locker, keys ...string) {
	t.Helper()
	for _, key := range keys {
		require.NoError(t, hold(t, l, key).Release(t.Context()), key)
	}
}
