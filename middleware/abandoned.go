package middleware

import (
	"context"
	"time"

	"github.com/reqlock/reqlock/internal/stores"
)

// queuesForClaim reports whether a retry that has found a claim and a busy key must wait for the
// key. That is the case if the earlier attempt no longer holds the key, for example after a crash.
// Other requests could otherwise keep the key busy, and the retry would never run.
func (req *request) queuesForClaim(ctx context.Context) bool {
	if !req.inProgress() || req.joinable || req.entry.claimFence == 0 || req.guard.acquire.Wait == 0 {
		return false
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), maxTry)
	defer cancel()
	switch holder, err := stores.Holder(ctx, req.guard.locks, req.key); {
	case err == nil && holder.Token == "": // the key is between two holders
		return true
	case err == nil && holder.Fence != 0:
		req.entry.inProgress = holder.Fence <= req.entry.claimFence
		return !req.entry.inProgress
	}
	// The holder is unknown. A fence is normally the time of the grant, and no lease expires
	// within its first TTL. After that, the retry waits although the attempt can still be running.
	granted := time.UnixMicro(int64(req.entry.claimFence))
	return time.Since(granted) > req.guard.acquire.WithDefaults().TTL
}
