package main

import (
	"context"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

type reqlock struct {
	locks lock.Locker
	ttl   time.Duration
}

func openReqlock(s setup) (locker, error) {
	locks, err := redislock.New(s.client())
	return reqlock{locks, s.ttl}, err
}

func openSingleShard(s setup) (locker, error) {
	locks, err := redislock.New(s.client(), redislock.WithSingleShard())
	return reqlock{locks, s.ttl}, err
}

func openRedsynclock(s setup) (locker, error) {
	locks, err := redsynclock.New(s.client())
	return reqlock{locks, s.ttl}, err
}

func (l reqlock) Lock(ctx context.Context, key string) (func() error, error) {
	lease, err := l.locks.Acquire(ctx, key, lock.Options{TTL: l.ttl, Wait: time.Minute, MaxQueue: 1 << 20})
	if err != nil {
		return nil, err
	}
	return func() error { return lease.Release(ctx) }, nil
}
