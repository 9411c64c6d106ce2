package middleware

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/reqlock/reqlock/internal/degrade"
	"github.com/reqlock/reqlock/internal/pending"
	"github.com/reqlock/reqlock/middleware/lock"
)

var notRecorded = degrade.Problem{
	Feature: degrade.Replay, Cause: "store_unavailable",
	Message: "a request ran without a record during an outage, so its retry runs again: use WithOutageWait for short outages",
}

// claimRecord records that the handler is about to run. If done is true, the handler
// must not run, for example because an equal request finished during the wait.
func (req *request) claimRecord() (out outcome, done bool) {
	if req.entry == nil || req.guard.locks == lock.Open {
		return outcome{}, false
	}
	if lease := req.holder().fallback; lease != nil {
		req.guard.problems.Report(req.ctx, notRecorded, lease.primaryErr)
		return outcome{}, false
	}
	err := context.Cause(req.ctx)
	if err == nil {
		// Claims are ordered by fence. If the Locker has no fences, the clock has the same scale.
		fence := cmp.Or(req.holder().lease.Fence(), uint64(time.Now().UnixMicro()))
		req.claim, err = req.guard.recorder.Claim(req.w, req.r.WithContext(req.ctx), req.entry.Entry, fence)
	}
	if req.claim != nil {
		req.surviveDisconnect()
	}
	switch {
	case errors.Is(err, ErrReplayed):
		return req.replayed(nil), true
	case errors.Is(err, ErrBrokenOff):
		return req.replayed(err), true
	case is[*DeniedError](err):
	case req.ctx.Err() != nil:
		err = denyCancelled(req.ctx)
	case errors.Is(err, ErrInProgress):
		err = deny(InProgress, "", err)
	case err == nil:
		return outcome{}, false
	case req.mayRunUnrecorded(err):
		req.guard.problems.Report(req.ctx, notRecorded, err)
		return outcome{}, false
	}
	return req.reject(err), true
}

// store replaces the claim with the response, or drops the claim if the handler did not run.
func (req *request) store(out *outcome) {
	if req.claim == nil {
		return
	}
	if req.claim.End(context.WithoutCancel(req.ctx), req.cause) {
		out.partial = true
	}
	if claim, ok := req.claim.(interface{ Pending() *pending.Signal }); ok && req.entry.Keyed {
		req.holder().pendingRecord.Store(claim.Pending())
	}
	if req.outer != nil && req.entry.detach > 0 && req.cause == context.Canceled {
		req.guard.problems.Report(req.ctx, innerDisconnect, nil)
	}
}

// maxPendingHold limits the time for which a key stays held for a pending record. Without a
// limit, an outage of only the record store would also block the requests that need no record.
const maxPendingHold = 30 * time.Second

var errReleasePending = fmt.Errorf("middleware: %w: the key will be released when the response is stored", lock.ErrUnavailable)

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
