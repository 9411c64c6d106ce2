package middleware

// On some Lockers, preset.Chat lists each run in a directory, where a duplicate in another process finds it.
// A request waits for its key during an outage, but not for its listing. This file repeats that listing.

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/reqlock/reqlock/internal/guard/outage"
	"github.com/reqlock/reqlock/internal/runs"
	"github.com/reqlock/reqlock/middleware/lock"
)

// listingFactor is the time for listing a run again, as a multiple of the duration of the try for its key.
const listingFactor = 4

// errListed marks a [lock.SameError] that comes from the Sharer's directory, and not from the Locker.
var errListed = errors.New("middleware: an equal run is listed")

// unlistedRun returns req.run if an outage has kept it out of its Sharer's directory, and otherwise nil.
func (req *request) unlistedRun() runs.ListedRun {
	if run, ok := req.run.(runs.ListedRun); ok && run.Unlisted() {
		return run
	}
	return nil
}

// acquireAndList calls acquirePrimary. If that is the try of an unlisted run, and the Locker replies, it
// lists the run, or gives the key up for an equal run.
//
// The directory has its own connections, which can recover later than the Locker's. It gets time only in
// proportion to the try, so that requests do not wait for a fault of the directory alone, such as a dead shard.
func (req *request) acquireAndList(ctx context.Context, o lock.Options, nextWait time.Duration) (lock.Lease, error) {
	run := req.unlistedRun()
	if run == nil || o.Wait != 0 {
		return req.acquirePrimary(ctx, o, nextWait)
	}

	start := time.Now()
	lease, err := req.acquirePrimary(ctx, o, nextWait)
	if err != nil && !errors.Is(err, lock.ErrBusy) {
		return nil, err
	}

	same := run.ListAgain(ctx, min(listingFactor*time.Since(start), outage.Aftermath))
	if same == nil {
		return lease, err
	}
	if err == nil {
		_ = lease.Release(ctx) // after a failure, the TTL frees the key
	}
	return nil, fmt.Errorf("%w: %w", errListed, same)
}
