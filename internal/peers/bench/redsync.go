package main

import (
	"context"
	"math"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
)

type redsyncPeer struct {
	sync *redsync.Redsync
	ttl  time.Duration
}

func openRedsync(s setup) (locker, error) {
	return redsyncPeer{redsync.New(goredis.NewPool(s.client())), s.ttl}, nil
}

// Lock retries until ctx is done, because the default of 32 tries ends after five seconds. The
// delay between tries is the default of 50 to 250 ms. A shorter delay would shorten the waits, and
// increase the commands by the same factor.
func (l redsyncPeer) Lock(ctx context.Context, key string) (func() error, error) {
	m := l.sync.NewMutex(key, redsync.WithExpiry(l.ttl), redsync.WithTries(math.MaxInt))
	if err := m.LockContext(ctx); err != nil {
		return nil, err
	}
	ctx = context.WithoutCancel(ctx) // ctx limits only the wait
	return func() error { _, err := m.UnlockContext(ctx); return err }, nil
}
