package redsynclock

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
)

// maxShardIdle is the time after which an unused master may have left the Cluster.
const maxShardIdle = 10 * time.Minute

// A cluster is a [transport] with one batcher for each master. The application's
// client supplies the slot map, and follows redirects.
type cluster struct {
	client       *redis.ClusterClient
	timeout      time.Duration
	startBatcher func(master *redis.Client) *batcher
	hasSlotMap   atomic.Bool
	closing      sync.WaitGroup

	mu     sync.Mutex
	shards map[string]*shard // by address; nil after close
}

type shard struct {
	batcher  *batcher
	lastUsed time.Time
}

func (c *cluster) send(ctx context.Context, name string, cmds []redis.Cmder) error {
	master, err := c.master(ctx, name)
	if err != nil {
		return err
	}
	b, err := c.batcherOf(master)
	if err != nil {
		return err
	}
	err = b.send(ctx, name, cmds)
	if hasCode(err, "MOVED", "ASK", "TRYAGAIN") {
		return direct{c.client, c.timeout}.send(ctx, name, cmds)
	}
	if needsNewConnection(err) {
		c.client.ReloadState(ctx) // otherwise go-redis can miss a failover for a minute
	}
	return err
}

func (c *cluster) master(ctx context.Context, name string) (*redis.Client, error) {
	if c.hasSlotMap.Load() { // go-redis loads later maps in the background
		return c.client.MasterForKey(ctx, name)
	}
	master, err := withTimeout(ctx, c.timeout, func(ctx context.Context) (*redis.Client, error) {
		return c.client.MasterForKey(ctx, name)
	})
	c.hasSlotMap.Store(err == nil)
	return master, err
}

func (c *cluster) batcherOf(master *redis.Client) (*batcher, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.shards == nil {
		return nil, redis.ErrClosed
	}
	addr := master.Options().Addr
	s := c.shards[addr]
	if s == nil {
		c.closeShards(c.timeout + maxShardIdle)
		s = &shard{batcher: c.startBatcher(master)}
		c.shards[addr] = s
	}
	s.lastUsed = time.Now()
	return s.batcher, nil
}

// closeShards removes the shards that were not used for minIdle. c.mu must be held.
func (c *cluster) closeShards(minIdle time.Duration) {
	for addr, s := range c.shards {
		if time.Since(s.lastUsed) >= minIdle {
			delete(c.shards, addr)
			c.closing.Go(s.batcher.close)
		}
	}
}

func (c *cluster) close() {
	c.mu.Lock()
	c.closeShards(0)
	c.shards = nil
	c.mu.Unlock()
	c.closing.Wait()
}
