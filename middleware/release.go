package middleware

import (
	"context"
	"fmt"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// release undoes acquire.
func (req *request) release(out *outcome) {
	req.stalls.stop()
	if req.limit != nil {
		req.limit.awaitReport()
		defer req.limit.end() // after Release, so that the cause is ErrReleased
	}
	if req.unwatchRun != nil {
		req.unwatchRun() // before Release, which cancels the context
	}
	if req.lease == nil {
		return
	}
	ctx, hold := context.WithoutCancel(req.r.Context()), req.elapsed()-req.acquired
	req.guard.holds.end(req.key, hold)
	var err error
	if out.denial != nil && out.denial.Reason == Unavailable && req.scope.pendingRecord.Load() == nil {
		err = releaseInOutage(ctx, req.lease)
	} else {
		err = req.releaseAfterStore(ctx)
	}
	req.noteResult(out)
	req.observe(ctx, lock.Released{Key: req.key, Fence: req.lease.Fence(), Hold: hold, Err: err})
}

var errReleasePending = fmt.Errorf("middleware: %w: the key will be released in the background", lock.ErrUnavailable)

// releaseInOutage waits only briefly for the release, because a request that has met an outage
// has already waited for one timeout.
func releaseInOutage(ctx context.Context, lease lock.Lease) error {
	released := make(chan error, 1)
	go func() { released <- lease.Release(ctx) }()
	select {
	case err := <-released:
		return err
	case <-time.After(100 * time.Millisecond):
		return errReleasePending
	}
}

// maxPendingHold limits the time for which a key stays held for a pending record. Without a
// limit, an outage of only the record store would also block the requests that need no record.
const maxPendingHold = 30 * time.Second

// releaseAfterStore releases the lease. If the record is still being written in the background,
// the release follows that write. Otherwise a retry would find a claim without a holder, and
// would be rejected as OutcomeUnknown.
func (req *request) releaseAfterStore(ctx context.Context) error {
	lease, stored := req.lease, req.scope.pendingRecord.Load()
	if stored == nil {
		return lease.Release(ctx)
	}
	if paired, ok := lease.(*pairedLease); ok {
		paired.releaseSecondary(ctx) // the fallback must serve the key during the outage
	}
	limit := time.AfterFunc(maxPendingHold, stored.Fire)
	release := func() error {
		limit.Stop()
		return lease.Release(ctx)
	}
	if !stored.Then(func() { _ = release() }) { // after a failure, the TTL frees the key
		return release()
	}
	return errReleasePending
}
