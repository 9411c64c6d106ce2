package recordstore

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/internal/stores/pending"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/redislock/internal/node"
	"github.com/reqlock/reqlock/middleware/redislock/internal/route"
	"github.com/reqlock/reqlock/middleware/redislock/internal/wire"
)

const maxJournal = 10_000

// A Journal remembers the latest claims of this process, and stores them again if a new server
// lacks their records. A retry then finds an unknown outcome, and does not run. Only a grace period
// makes a retry wait for that, so a retry can be quicker after a failover.
//
// It restores no result, because the operation's own data can have been lost with the record. A
// replay would then be a false success, or answer another message that has got the same ID.
type Journal struct {
	env      *node.Env
	routers  []*route.Router // one, or the members of a quorum
	restores pending.Queue   // not the Locker's, because they must neither delay a result nor reject new work

	mu      sync.Mutex
	entries []*entry // the oldest first
}

type entry struct {
	records.Claim
	key     string
	claimed time.Time
	dropped atomic.Bool
}

// NewJournal must be called before the routers are started.
func NewJournal(routers ...*route.Router) *Journal {
	j := &Journal{env: routers[0].Env, routers: routers}
	j.env.OnNewServer = j.restore
	return j
}

// Remember adds a claim that the store has granted, and whose operation must not run twice.
// The caller must call forget before it drops the claim.
func (j *Journal) Remember(id records.ID, c records.Claim) (forget func()) {
	e := &entry{Claim: c, key: recordKey(j.env, id), claimed: time.Now()}
	j.mu.Lock()
	j.entries = append(j.entries, e)
	j.entries = j.entries[max(0, len(j.entries)-maxJournal):]
	j.mu.Unlock()

	for _, router := range j.routers {
		if srv, err := router.Locate(j.env.Lifetime, e.key); err == nil {
			srv.Watch()
		}
	}
	return func() { e.dropped.Store(true) }
}

// restore begins with the newest claims, because those are the first to be lost and to be retried.
func (j *Journal) restore() {
	j.mu.Lock()
	defer j.mu.Unlock()

	for _, e := range slices.Backward(j.entries) {
		if time.Since(e.claimed) > node.WatchTime {
			break
		}
		for _, router := range j.routers {
			j.restores.Add(pending.Write{Try: func() error { return j.put(router, e) }, Done: func(error) {}})
		}
	}
}

// put stores the claim of e for the rest of its lifetime, if its record is missing.
func (j *Journal) put(router *route.Router, e *entry) error {
	left := e.Keep - time.Since(e.claimed)
	if left <= 0 || e.dropped.Load() || j.env.Closed() {
		return nil
	}

	build := func(*node.Call) wire.Command {
		return restoreScript.Command(e.key, repairKey(e.key), e.Fence, e.Data, keepMillis(left))
	}
	return router.Do(context.Background(), j.env.Timeouts.Call, &node.Call{Op: node.OpPutRecord, Key: e.key, Build: build})
}
