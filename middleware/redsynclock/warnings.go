package redsynclock

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
)

// warnings reports each unsafe set-up once per Locker.
type warnings struct {
	observer       lock.Observer
	ring, eviction sync.Once
}

func (w *warnings) checkClient(client redis.UniversalClient) {
	if _, ok := client.(*redis.Ring); ok {
		w.warn(context.Background(), &w.ring, errors.New("redsynclock: a redis.Ring moves keys to another shard when a process cannot reach a shard, and a key can then have two holders; use a single server, Sentinel, a Cluster or NewQuorum"))
	}
}

// checkEviction accepts "" for an unknown policy.
func (w *warnings) checkEviction(ctx context.Context, policy string) {
	if policy != "" && policy != "noeviction" {
		w.warn(ctx, &w.eviction, fmt.Errorf("redsynclock: maxmemory-policy is %s: a full server can evict locks, records and quota counters, and a request can then run twice; set it to noeviction", policy))
	}
}

func (w *warnings) warn(ctx context.Context, once *sync.Once, err error) {
	once.Do(func() { lockcore.Notify(ctx, w.observer, lock.Degraded{Err: err}) })
}
