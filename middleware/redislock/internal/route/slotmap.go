package route

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/middleware/redislock/internal/async"
	"github.com/reqlock/reqlock/middleware/redislock/internal/node"
	"github.com/reqlock/reqlock/middleware/redislock/internal/wire"
)

const (
	refreshInterval = 10 * time.Second       // between refreshes while nothing fails
	minRefreshPause = 100 * time.Millisecond // between refreshes however much fails
	refreshSteps    = 10                     // timeouts per refresh; each silent node uses one
	masterRetention = time.Minute            // until an unused master without slots is closed
)

func (c *cluster) RefreshSoon() { async.TrySend(c.refresh, struct{}{}) }

func (c *cluster) refreshLoop() {
	for ctx := c.env.Lifetime; ctx.Err() == nil; {
		_ = c.load(ctx) // fetch reports failures
		async.Sleep(ctx, minRefreshPause, nil)
		async.Sleep(ctx, refreshInterval, c.refresh)
	}
}

// ensureLoaded waits for the first slot map.
func (c *cluster) ensureLoaded(ctx context.Context) error {
	if c.loaded.Load() {
		return nil
	}
	if c.breaker.Open.IsSet() {
		return c.breaker.Err()
	}
	start := time.Now()
	err := c.load(ctx)
	switch {
	case err == nil || err == wire.ErrClosed:
		return err
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case wire.IsUnreachable(err):
		c.breaker.RecordFailure(start, err)
	}
	c.health.ReportProbe(ctx, err) // a slow fetch has not reported its failure yet
	return wire.Unavailable(err)
}

// load waits at most Timeouts.Call for a fetch that concurrent callers share.
func (c *cluster) load(ctx context.Context) error {
	select {
	case result := <-c.loading.DoChan("", func() (any, error) { return nil, c.fetch() }):
		return result.Err
	case <-time.After(c.env.Timeouts.Call):
		return context.DeadlineExceeded
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// fetch reloads the slot map. If no node responds, go-redis returns the previous map
// without an error. Each master's own Health reports such an outage.
func (c *cluster) fetch() error {
	if !c.running.Enter() {
		return wire.ErrClosed
	}
	defer c.running.Leave()
	ctx, cancel := context.WithTimeout(c.env.Lifetime, refreshSteps*c.env.Timeouts.Step)
	defer cancel()
	var mu sync.Mutex
	var addrs []string
	// ForEachMaster reloads the map before it calls the function.
	err := c.slots.ForEachMaster(ctx, func(_ context.Context, client *redis.Client) error {
		mu.Lock()
		defer mu.Unlock()
		addrs = append(addrs, client.Options().Addr)
		return nil
	})
	if c.env.Closed() {
		return wire.ErrClosed
	}
	c.health.ReportProbe(ctx, err)
	if err == nil {
		c.breaker.RecordReply()
		c.updateMasters(addrs)
		c.loaded.Store(true)
	}
	return err
}

// updateMasters adds the masters at addrs and retires the others.
func (c *cluster) updateMasters(addrs []string) {
	now := time.Now()
	var retired, expired []*node.Server
	c.mu.Lock()
	known := len(c.masters)
	for _, addr := range addrs {
		c.ensureMaster(addr).SetRetired(false)
	}
	added := len(c.masters) > known
	for addr, m := range c.masters {
		// A master in use stays, because a MOVED reply can be newer than the map.
		if m.used.Swap(false) || slices.Contains(addrs, addr) {
			m.lastSeen = now
			continue
		}
		retired = append(retired, m.Server)
		if now.Sub(m.lastSeen) > masterRetention {
			delete(c.masters, addr)
			expired = append(expired, m.Server)
		}
		for _, other := range c.masters { // any of them may have taken over the slots
			other.InheritGrace(m.Server)
		}
	}
	c.mu.Unlock()
	for _, srv := range retired {
		srv.SetRetired(true)
	}
	_ = node.CloseAll(expired)
	if added && c.loaded.Load() {
		c.env.OnDataLoss(nil) // a promoted replica may lack some locks
	}
}
