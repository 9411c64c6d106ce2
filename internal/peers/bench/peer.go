package main

import (
	"context"
	"net"
	"time"

	"github.com/redis/go-redis/v9"
)

// A locker locks keys with the library of one peer. It is safe for concurrent use.
type locker interface {
	// Lock waits until it holds the key or ctx is done.
	Lock(ctx context.Context, key string) (unlock func() error, err error)
}

// A peer is a lock library, configured as an experienced user would configure it.
type peer struct {
	name   string // the name in -only and in the tables
	module string // the module whose version is printed
	open   func(setup) (locker, error)
}

// The names of this project's Lockers, which are compared with the other peers.
const (
	redislockName   = "reqlock"     // redislock
	singleShardName = "singleshard" // redislock with WithSingleShard
	redsynclockName = "redsynclock"
)

// fencedName is the peer with pipelining and the fence script. Its rate is the target for the Lockers.
const fencedName = "redsync+pipeline+fence"

// peers lists all peers in the order of the tables.
var peers = []peer{
	{redislockName, "", openReqlock},
	{singleShardName, "", openSingleShard},
	{redsynclockName, "", openRedsynclock},
	{"redsync", "github.com/go-redsync/redsync/v4", openRedsync},
	{"bsm/redislock", "github.com/bsm/redislock", openBSM},
	{"rueidislock", "github.com/redis/rueidis", openRueidislock},
	{"redsync+pipeline", "", openPipelinedRedsync},
	{"bsm+pipeline", "", openPipelinedBSM},
	{fencedName, "", openFencedRedsync},
}

// limit is an in-process mutex. It is an upper bound for any lock on Redis.
var limit = peer{"sync.Mutex", "", openMutex}

// ttl is the TTL of every lock.
const ttl = 10 * time.Second

// A setup holds the settings that all peers share.
type setup struct {
	redis   string
	ttl     time.Duration
	pool    int  // pool size of a go-redis client; 0 selects the default
	noLoop  bool // whether NOLOOP of CLIENT TRACKING works with scripts (Redis 7.0.5 or later)
	counter *commandCounter
}

// client returns a go-redis client with default settings and the default dialer, except that its
// commands are counted.
func (s setup) client() *redis.Client {
	o := &redis.Options{Addr: s.redis, PoolSize: s.pool}
	dial := redis.NewDialer(&redis.Options{DialTimeout: 5 * time.Second})
	o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
		return s.counter.wrap(dial(ctx, network, addr))
	}
	return redis.NewClient(o)
}
