package node

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock/internal/inbox"
	"github.com/reqlock/reqlock/middleware/redislock/internal/wire"
)

// An Env holds the settings and state that all servers of one Locker share. Its
// exported fields must not change after the first server has started.
type Env struct {
	Lifetime context.Context // cancelled when the Locker is closed
	Prefix   string          // prefix of all keys
	Observe  lock.Observer
	Grace    *time.Duration // grace period after a restart; nil means the longest TTL
	Timeouts wire.Timeouts
	Inboxes  inbox.Hub

	// SingleShard allows one script to use the keys of several locks.
	SingleShard bool

	// OnDataLoss is called when srv may have lost locks. A nil srv means any server.
	OnDataLoss func(srv *Server)

	longestTTL                   atomic.Int64
	infoWarning, evictionWarning sync.Once
}

// Closed reports whether the Locker is closed.
func (e *Env) Closed() bool { return e.Lifetime.Err() != nil }

// Sleep waits for d, or for wake, which may be nil. It returns an error if ctx is
// done or the Locker is closed first.
func (e *Env) Sleep(ctx context.Context, d time.Duration, wake <-chan struct{}) error {
	select {
	case <-time.After(d):
	case <-wake:
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-e.Lifetime.Done():
		return wire.ErrClosed
	}
	return nil
}

// RecordTTL raises the default grace period to ttl.
func (e *Env) RecordTTL(ttl time.Duration) {
	for {
		longest := e.longestTTL.Load()
		if int64(ttl) <= longest || e.longestTTL.CompareAndSwap(longest, int64(ttl)) {
			return
		}
	}
}

func (e *Env) gracePeriod() time.Duration {
	if e.Grace != nil {
		return *e.Grace
	}
	return time.Duration(e.longestTTL.Load())
}
