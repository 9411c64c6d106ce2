// Package zklock is a [lock.Locker] on ZooKeeper. A majority of the ensemble
// confirms every grant and renewal, so a failover cannot give a key to two
// holders or lower a fence.
//
//	locks, err := zklock.New([]string{"zk1:2181", "zk2:2181", "zk3:2181"})
//	if err != nil {
//		return err
//	}
//	defer locks.Close()
//
// A lock is an ephemeral sequential node. The callers of one process queue in
// order of arrival. Only the first caller has a node, and it watches only the
// preceding node. A [lock.SameError] only names callers of this process.
//
// The session timeout replaces the TTL of [lock.Options], which has no effect.
// If a lease cannot be renewed, its context is cancelled before the ensemble
// can expire the session. The Locker opens a new session by itself.
//
// For the set-up, costs and limits, see
// https://github.com/reqlock/reqlock/blob/main/docs/operation/zookeeper.md.
package zklock

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/internal/stores"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A Locker holds leases in one ZooKeeper session. Create one per process. Its
// methods are safe for concurrent use.
type Locker struct {
	storeProvider
	core      *lockcore.Locker
	backend   *backend
	closeOnce sync.Once
}

type storeProvider = stores.Provider

var _ lock.Locker = (*Locker)(nil)

// New returns a Locker for the servers of one ensemble. Each server is a
// "host:port", or a host with the port 2181. New connects in the background:
// while the ensemble is unreachable, Acquire returns [lock.ErrUnavailable]. The
// error of New lists all invalid arguments.
func New(servers []string, opts ...Option) (*Locker, error) {
	c, err := newConfig(servers, opts)
	if err != nil {
		return nil, err
	}
	b := newBackend(c)
	l := &Locker{core: lockcore.New(b, lockcore.Config{Name: "zklock", Observer: c.observer, Timeout: c.timeout}), backend: b}
	stores.Provide(&l.storeProvider, stores.ZooKeeper, nil)
	stores.ProvideHolder(&l.storeProvider, l.core.Inspector(b).Holder)
	return l, nil
}

// Acquire implements [lock.Locker]. It returns a [lock.BusyError] only if a
// majority of the ensemble is reachable.
func (l *Locker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	lease, err := l.core.Acquire(ctx, key, o)
	if _, busy := errors.AsType[*lock.BusyError](err); !busy {
		return lease, err
	}
	// A caller behind a holder of this process has sent nothing so far.
	outage := l.backend.session.checkMajority(ctx)
	switch {
	case ctx.Err() != nil:
		return nil, context.Cause(ctx)
	case outage != nil:
		return nil, fmt.Errorf("zklock: %w: %v", lock.ErrUnavailable, outage)
	}
	return nil, err
}

// Interrupt implements [lock.Locker]. A holder in this process is cancelled
// immediately. A holder in another process checks for an interrupt every 200 ms
// if its Options have Work or Interrupt, and otherwise with each renewal.
func (l *Locker) Interrupt(ctx context.Context, key string) (bool, error) {
	return l.core.Interrupt(ctx, key)
}

// Close stops the Locker. Call it after http.Server.Shutdown. Waiting and later
// callers get [lock.ErrUnavailable]. A lease that is still held ends with
// [lock.ErrLost]. Its key stays locked until the session times out, because the
// holder may still be running. Close can be called repeatedly and always
// returns nil.
func (l *Locker) Close() error {
	l.closeOnce.Do(func() {
		l.backend.stopCleaning()
		l.core.Close()
		l.backend.session.close(l.backend.claims.anyHeld())
	})
	return nil
}
