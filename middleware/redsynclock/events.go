package redsynclock

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/redis/redisconn"
	"github.com/reqlock/reqlock/middleware/lock"
)

// warnings reports each unsafe set-up once per Locker.
type warnings struct {
	observer              lock.Observer
	ring, hooks, eviction sync.Once
}

func (w *warnings) checkClient(client redis.UniversalClient) {
	if _, ok := client.(*redis.Ring); ok {
		w.warn(context.Background(), &w.ring, errors.New("redsynclock: a redis.Ring moves keys to another shard when a process cannot reach a shard, and a key can then have two holders; use a single server, Sentinel, a Cluster or NewQuorum"))
	}
	if err := redisconn.CheckHooks(client); err != nil {
		w.warn(context.Background(), &w.hooks, fmt.Errorf("redsynclock: %w", err))
	}
}

// checkEviction accepts "" for an unknown policy.
func (w *warnings) checkEviction(ctx context.Context, policy string) {
	if policy != "" && policy != "noeviction" {
		w.warn(ctx, &w.eviction, fmt.Errorf("redsynclock: maxmemory-policy is %s: a full server can evict locks, records and quota counters, and a request can then run twice; set it to noeviction", policy))
	}
}

func (w *warnings) warn(ctx context.Context, once *sync.Once, err error) {
	once.Do(func() { base.Notify(ctx, w.observer, lock.Degraded{Err: err}) })
}

// An outage merges the events about one server from the locks and from the stores, which have
// separate connections. It lasts from the first failure until all of them have recovered.
type outage struct {
	server   string
	observer lock.Observer

	mu      sync.Mutex
	failing int
	since   time.Time
}

func (o *outage) observe(ctx context.Context, e lock.Event) {
	o.mu.Lock()
	switch e.(type) {
	case lock.BackendFailed:
		o.failing++
		if o.failing == 1 {
			o.since = time.Now()
		} else {
			e = nil
		}
	case lock.BackendRecovered:
		o.failing--
		if o.failing == 0 {
			e = lock.BackendRecovered{Backend: o.server, After: time.Since(o.since)}
		} else {
			e = nil
		}
	}
	o.mu.Unlock()
	if e != nil {
		base.Notify(ctx, o.observer, e)
	}
}

// observeStores passes on the events of the stores as events of this Locker. The stores come from
// package redislock, whose events identify a server or a problem only in their text.
func (b *backend) observeStores(ctx context.Context, e lock.Event) {
	switch e := e.(type) {
	case lock.BackendFailed:
		b.observerOf(e.Err.Error())(ctx, lock.BackendFailed{Err: storeError{e.Err}})
	case lock.BackendRecovered:
		b.observerOf(e.Backend)(ctx, e)
	case lock.Degraded:
		once := new(sync.Once)
		switch text := e.Err.Error(); {
		case strings.Contains(text, "maxmemory-policy is"):
			once = &b.warnings.eviction
		case strings.Contains(text, "the hooks of go-redis"):
			once = &b.warnings.hooks
		}
		b.warnings.warn(ctx, once, storeError{e.Err})
	default:
		base.Notify(ctx, b.warnings.observer, e)
	}
}

// observerOf returns the observer for the server that text names.
func (b *backend) observerOf(text string) lock.Observer {
	for _, srv := range b.servers {
		if !srv.inQuorum || strings.Contains(text, "redis at "+address(srv.client)+",") {
			return srv.outage.observe
		}
	}
	return b.warnings.observer // a member of a quorum that has no fixed address
}

// A storeError names this package instead of redislock, which the application does not use.
type storeError struct{ error }

func (e storeError) Error() string {
	return strings.Replace(e.error.Error(), "redislock: ", "redsynclock: ", 1)
}
func (e storeError) Unwrap() error { return e.error }
