package redsynclock

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/internal/redis/redisconn"
)

// maxShardIdle is the time after which an unused master may have left the Cluster.
const maxShardIdle = 10 * time.Minute

// A cluster is a [transport] with one batcher for each master. The application's
// client supplies the slot map, and follows the redirects to masters that this map lacks.
// A map from redisconn.NewClusterClient would have no gaps, but its nodes lack the hooks of OnNewNode.
type cluster struct {
	client     *redis.ClusterClient
	hooks      func() []redis.Hook
	direct     *direct // the transport through client
	timeout    time.Duration
	newBatcher func(master *redis.Client) *batcher
	hasSlotMap atomic.Bool
	closing    sync.WaitGroup

	// latest has the shard that served the latest call for each slot. A master stays flagged as failed after
	// its return. For its slots, go-redis then returns an error on Redis 7, and a random master on Redis 8.
	latest [clusterSlots]atomic.Pointer[shard]

	mu     sync.Mutex
	shards map[string]*shard // by address; nil after close
}

type shard struct {
	master   *redis.Client // the application's client of this node
	batcher  *batcher
	lastUsed time.Time
	probing  atomic.Bool // whether a call is in flight to the silent master
}

var errSilentShard = fmt.Errorf("%w: the key's master does not reply", lockcore.ErrPartialOutage)

// send passes only one call at a time to a silent master, except for patient calls. Otherwise those
// calls would fill the Locker's limit of calls in flight, and the keys of other shards would fail.
func (s *shard) send(ctx context.Context, name string, cmds []redis.Cmder) error {
	if !s.batcher.silent.Load() || isPatient(ctx) {
		return s.batcher.send(ctx, name, cmds)
	}
	if s.probing.Swap(true) {
		return errSilentShard
	}
	defer s.probing.Store(false)
	err := s.batcher.send(ctx, name, cmds)
	if base.Is[noReplyError](err) {
		return fmt.Errorf("%w: %w", errSilentShard, err)
	}
	return err
}

func (c *cluster) send(ctx context.Context, name string, cmds []redis.Cmder) error {
	s, err := c.shardOfKey(ctx, name)
	if err != nil {
		return err
	}

	if len(c.hooks()) > 0 { // These hooks run before a master is chosen, and can change the keys.
		err = c.direct.send(ctx, name, cmds)
	} else {
		err = c.sendToOwner(ctx, s, name, cmds)
		if isRedirect(err) {
			return c.followRedirect(ctx, name, cmds)
		}
	}

	if suggestsFailover(err) {
		c.client.ReloadState(ctx) // otherwise go-redis can miss a failover for a minute
	}
	return err
}

// sendToOwner sends cmds to s, and follows one MOVED reply. The application's client
// would bypass the new master's grace period, and its limit of calls while it is silent.
func (c *cluster) sendToOwner(ctx context.Context, s *shard, name string, cmds []redis.Cmder) error {
	err := s.send(ctx, name, cmds)
	if addr, moved := redisconn.MovedTo(err, s.master.Options().Addr); moved {
		if s = c.shardAt(ctx, addr); s == nil {
			return err
		}
		if slotHasMoved(err, name) {
			c.client.ReloadState(ctx)
		}
		err = s.send(ctx, name, cmds)
	}

	if servesSlot := err == nil || hasCode(err, "ASK", "NOPERM"); servesSlot {
		c.latestOf(name).Store(s)
	}
	return err
}

// slotHasMoved reports whether err redirects the slot of name. A hook's prefix can move each key to another slot.
func slotHasMoved(err error, name string) bool {
	return hasCode(err, fmt.Sprintf("MOVED %d ", slot(hashTag(name))))
}

func (c *cluster) latestOf(name string) *atomic.Pointer[shard] { return &c.latest[slot(hashTag(name))] }

// shardAt returns nil if the application's map has no master at addr.
func (c *cluster) shardAt(ctx context.Context, addr string) (owner *shard) {
	noReload, cancel := context.WithCancel(ctx)
	cancel()
	_ = c.client.ForEachMaster(noReload, func(_ context.Context, master *redis.Client) error {
		if o := master.Options(); o.Addr == addr || o.NodeAddress == addr { // NewClient can translate Addr.
			owner, _ = c.shardOf(master) // fails only after close
		}
		return nil
	})
	return owner
}

// restartedAt does not ask the map, which can name another master than the one that has replied.
func (c *cluster) restartedAt(ctx context.Context, name string) time.Time {
	if s := c.latestOf(name).Load(); s != nil {
		return s.batcher.restartedAt(ctx, name)
	}
	return time.Time{}
}

// followRedirect sends cmds through the application's client. go-redis runs the hooks of each node that
// it tries, so a hook can add its prefix several times. The reply then concerns another key.
// That is harmless only for an interrupt marker, which excludes nobody.
func (c *cluster) followRedirect(ctx context.Context, name string, cmds []redis.Cmder) error {
	key := redisconn.FirstKeyOf(cmds[0].Args())
	err := c.direct.send(ctx, name, cmds)

	replied := err == nil || base.Is[redis.Error](err)
	isMarker := strings.HasSuffix(name, interruptSuffix)
	if replied && !isMarker && key.HasRepeatedPrefixIn(cmds[0].Args()) {
		return redisconn.ErrRenamedKeys
	}
	return err
}

// suggestsFailover reports whether a call can have failed because its shard has a new master.
func suggestsFailover(err error) bool {
	return ranOnValkeyReplica(err) || (needsNewConnection(err) && err != errSilentShard)
}

// shardOfKey returns the shard that the application's map names, or else the slot's latest shard.
// That shard does not wait for a reload, because go-redis can ask a silent node.
func (c *cluster) shardOfKey(ctx context.Context, name string) (*shard, error) {
	if c.hasSlotMap.Load() { // go-redis loads later maps in the background
		if master, err := c.client.MasterForKey(ctx, name); err == nil {
			return c.shardOf(master)
		}
		c.client.ReloadState(ctx) // otherwise go-redis can keep this map for a minute
		if latest := c.latestOf(name).Load(); latest != nil {
			return c.shardOf(latest.master) // reopens the shard if it was idle for too long
		}
	}
	return withTimeout(ctx, c.timeout, func(ctx context.Context) (*shard, error) { return c.loadShard(ctx, name) })
}

// loadShard reloads an empty map several times. go-redis asks a random node, and adopts
// the empty map of a node that has left the Cluster, or that has no slots yet.
func (c *cluster) loadShard(ctx context.Context, name string) (*shard, error) {
	master, err := c.client.MasterForKey(ctx, name)
	for reloads := 0; isEmptyMap(err) && reloads < 10; reloads++ {
		_ = c.client.ForEachMaster(ctx, func(context.Context, *redis.Client) error { return nil }) // reloads the map
		master, err = c.client.MasterForKey(ctx, name)
	}
	if err == nil || errors.Is(err, redis.ErrClusterTopologyUnhealthy) {
		c.hasSlotMap.Store(true)
	}
	if err != nil {
		return nil, err
	}
	return c.shardOf(master)
}

// isEmptyMap compares the text, because go-redis does not export that error.
func isEmptyMap(err error) bool { return err != nil && err.Error() == "redis: cluster has no nodes" }

// shardOf returns the shard of master. On first use, it creates that shard and closes the idle
// ones.
func (c *cluster) shardOf(master *redis.Client) (*shard, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.shards == nil {
		return nil, redis.ErrClosed
	}

	addr := master.Options().Addr
	s := c.shards[addr]
	if s == nil {
		c.closeShards(c.timeout + maxShardIdle)
		s = &shard{master: master, batcher: c.newBatcher(master)}
		if len(c.hooks()) > 0 {
			s.batcher.probe() // checks the eviction policy, although the calls bypass the batcher
		}
		c.shards[addr] = s
	}
	s.lastUsed = time.Now()
	return s, nil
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
