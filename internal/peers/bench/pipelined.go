package main

import (
	"context"

	"github.com/bsm/redislock"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/peers/fenced"
)

// These peers use go-redis's AutoPipeliner, which sends concurrent commands together. Each has the
// mode that was fastest on loopback with 64 goroutines. If two modes were equal there, the rate with
// fewer goroutines decided. Neither MaxFlushDelay nor MaxConcurrentBatches raised the rates.

// fullDuplexClient returns a client that does not wait for the replies to one batch before it sends the next.
func (s setup) fullDuplexClient() (*redis.AutoPipeliner, error) {
	return s.client().AutoPipelineWithOptions(&redis.AutoPipelineOptions{FullDuplex: true})
}

// openPipelinedRedsync does not use FullDuplex, which is faster with one goroutine but slower with 64.
func openPipelinedRedsync(s setup) (locker, error) {
	client, err := s.client().AsyncAutoPipeline()
	if err != nil {
		return nil, err
	}
	return redsyncPeer{redsync.New(goredis.NewPool(client)), s.ttl}, nil
}

func openPipelinedBSM(s setup) (locker, error) {
	client, err := s.fullDuplexClient()
	if err != nil {
		return nil, err
	}
	return bsm{redislock.New(client), s.ttl}, nil
}

// openFencedRedsync returns the peer that sends the same commands as redsynclock.
func openFencedRedsync(s setup) (locker, error) {
	client, err := s.fullDuplexClient()
	if err != nil {
		return nil, err
	}
	fencing, err := fenced.NewClient(context.Background(), client)
	if err != nil {
		return nil, err
	}
	return redsyncPeer{redsync.New(goredis.NewPool(fencing)), s.ttl}, nil
}
