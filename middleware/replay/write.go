package replay

import (
	"context"
	"fmt"

	"github.com/reqlock/reqlock/internal/degrade"
	"github.com/reqlock/reqlock/internal/pending"
	"github.com/reqlock/reqlock/middleware/lock"
)

var resultLost = degrade.Problem{
	Feature: degrade.Replay, Cause: "result_lost",
	Message: "the result of a handler could not be stored, so its retries get outcome_unknown or run again: " +
		"check the health and the free memory of the store",
}

var errBacklog = fmt.Errorf("replay: %w: too many results are waiting to be stored", lock.ErrUnavailable)

// write replaces the claim with r. The store compares fences, so even a late write cannot
// replace the claim or the record of a newer attempt.
func (c *claim) write(ctx context.Context, r *record) {
	store, id, fence, data, keep := c.of.store, id(c.entry), c.fence, c.encode(r), c.keep()
	var legacyData string
	legacyID, hasLegacy := c.of.legacyID(c.entry)
	if hasLegacy {
		legacyData = r.withLegacyWork(legacyID.Name).encode()
	}
	c.persist(ctx, len(data)+len(legacyData), func(ctx context.Context) error {
		written, err := store.Write(ctx, id, fence, data, keep)
		if hasLegacy && written {
			_, err = store.Write(ctx, legacyID, fence, legacyData, keep)
		}
		return err
	})
}

// drop removes the claim, so that a retry runs the handler.
func (c *claim) drop(ctx context.Context) {
	store, id, fence := c.of.store, id(c.entry), c.fence
	if c.repeatable() {
		_ = store.Drop(ctx, id, fence) // after a failure, a retry takes the claim over
		return
	}
	c.persist(ctx, 0, func(ctx context.Context) error { return store.Drop(ctx, id, fence) })
}

// persist runs call, and repeats it in the background if it fails. call keeps size bytes in
// memory. It must not refer to c or to the request, because their memory is not counted.
func (c *claim) persist(ctx context.Context, size int, call func(context.Context) error) {
	if call(ctx) == nil {
		return
	}
	problems, stored := degrade.From(ctx), new(pending.Signal)
	c.stored = stored
	c.of.pending.Add(pending.Write{
		Size: size,
		Try:  func() error { return call(context.Background()) },
		Done: func(err error) {
			if err != nil {
				problems.ReportInBackground(resultLost, err)
			}
			stored.Fire()
		},
	})
}

// Pending returns the signal for the end of a write that End has left to the background, or nil.
// The guard holds the key until then.
func (c *claim) Pending() *pending.Signal { return c.stored }
