package operation

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
)

// repairWait is the time for which a repair waits for the lock. Other operations can share the key.
const repairWait = time.Second

var (
	errNoLocks   = errors.New("pass the Locker that protects the operation, not nil or lock.Open")
	errNoReclaim = fmt.Errorf("%w: the store does not implement records.Reclaimer", errors.ErrUnsupported)
	errChanged   = fmt.Errorf("%w: the record has changed during the repair; read its state again", lock.ErrBusy)
)

// A Repair reads or ends the unknown outcome of one operation. It holds the operation's lock while
// it does that, because only the lock distinguishes a running attempt from a dead one.
type Repair struct {
	Ledger *Ledger
	Locks  lock.Locker
	ID     records.ID
	Keep   time.Duration

	// Complete reports whether the data of a written record proves that the operation has finished.
	Complete func(data string) (bool, error)
}

// State returns the state of the operation.
func (r Repair) State(ctx context.Context) (records.State, error) {
	err := r.whileUnknown(ctx, func(*records.Record, uint64) error { return nil })
	if other, ok := errors.AsType[*records.StateError](err); ok {
		return other.State, nil
	}
	if err != nil {
		return "", err
	}
	return records.OutcomeUnknown, nil
}

// Resolve completes the record. result receives its present data, and returns the new data.
func (r Repair) Resolve(ctx context.Context, result func(data string) (string, error)) error {
	return r.whileUnknown(ctx, func(found *records.Record, fence uint64) error {
		data, err := result(found.Data)
		if err != nil {
			return err
		}
		if err := r.takeOver(ctx, found, fence); err != nil {
			return err
		}
		written, err := r.Ledger.Store.Write(ctx, r.ID, fence, data, r.Keep)
		if err == nil && !written {
			return errChanged
		}
		return err
	})
}

// AllowRetry removes the record.
func (r Repair) AllowRetry(ctx context.Context) error {
	return r.whileUnknown(ctx, func(found *records.Record, fence uint64) error {
		if err := r.takeOver(ctx, found, fence); err != nil {
			return err
		}
		return r.Ledger.Store.Drop(ctx, r.ID, fence)
	})
}

// whileUnknown calls f under the lock if the outcome is unknown. For any other state, it returns
// a [records.StateError].
func (r Repair) whileUnknown(ctx context.Context, f func(found *records.Record, fence uint64) error) error {
	if base.IsNil(r.Locks) || r.Locks == lock.Open {
		return errNoLocks
	}
	found, err := r.unfinished(ctx)
	if err != nil {
		return err
	}

	lease, err := r.Locks.Acquire(ctx, r.ID.Key, lock.Options{Wait: repairWait})
	if found.Fence != 0 && (errors.Is(err, lock.ErrBusy) || errors.Is(err, lock.ErrQueueFull)) {
		return &records.StateError{State: records.Running}
	}
	if err != nil {
		return err
	}
	defer func() { _ = lease.Release(ctx) }() // After a failure, the TTL frees the key.
	fence := Fence(lease)

	// The previous holder may have changed the record during the wait for the lock.
	if found, err = r.unfinished(ctx); err != nil {
		return err
	}
	abandoned, err := r.Ledger.abandoned(ctx, r.ID, found.Fence, fence, r.Keep)
	if err != nil {
		return err
	}
	if found.Fence != 0 && !abandoned {
		return &records.StateError{State: records.Running}
	}

	return f(found, fence)
}

// unfinished returns the record, or a [records.StateError] if the record is absent or complete.
func (r Repair) unfinished(ctx context.Context) (*records.Record, error) {
	found, err := r.Ledger.Get(ctx, r.ID)
	switch {
	case err != nil:
		return nil, err
	case found == nil:
		return nil, &records.StateError{State: records.Absent}
	case found.Fence != 0:
		return found, nil
	}
	complete, err := r.Complete(found.Data)
	if complete {
		return nil, &records.StateError{State: records.Complete}
	}
	return found, err
}

// takeOver turns found into a claim with the same data. Unlike [Claim.Take], it drops nothing after
// an error, so the outcome stays unknown if the repair fails.
func (r Repair) takeOver(ctx context.Context, found *records.Record, fence uint64) error {
	claim := r.Ledger.Store.Claim
	if s, ok := r.Ledger.Store.(records.Reclaimer); ok {
		claim = s.Reclaim
	} else if found.Fence == 0 {
		return errNoReclaim
	}
	other, err := claim(ctx, r.ID, records.Claim{Fence: fence, Data: found.Data, Keep: r.Keep, Over: true})
	if err == nil && other != nil {
		return errChanged
	}
	return err
}
