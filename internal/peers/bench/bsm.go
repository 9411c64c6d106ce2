package main

import (
	"context"
	"time"

	"github.com/bsm/redislock"
)

type bsm struct {
	client *redislock.Client
	ttl    time.Duration
}

func openBSM(s setup) (locker, error) {
	return bsm{redislock.New(s.client()), s.ttl}, nil
}

// Lock retries every 100 ms, like the package's example, because by default it does not wait.
// A shorter interval would shorten the waits, and increase the commands by the same factor.
func (l bsm) Lock(ctx context.Context, key string) (func() error, error) {
	held, err := l.client.Obtain(ctx, key, l.ttl, &redislock.Options{
		RetryStrategy: redislock.LinearBackoff(100 * time.Millisecond),
	})
	if err != nil {
		return nil, err
	}
	ctx = context.WithoutCancel(ctx) // ctx limits only the wait
	return func() error { return held.Release(ctx) }, nil
}
