package once

import (
	"context"

	"github.com/reqlock/reqlock/internal/stores/operation"
	"github.com/reqlock/reqlock/middleware/records"
)

// State returns the state of id. If the record is claimed, State waits up to a second to see
// whether the function is still running. A claim without a holder can count as running for five
// more seconds, because its result can arrive late after an outage. The Runner logs each unknown outcome:
//
//	WARN reqlock: denied key=once:invoices:inv-42 reason=outcome_unknown err="operation 3q2-7wEj…"
//
// The ID is the part of the key after the Runner's name. For a long or binary ID the key has a
// digest, which works in place of the ID. The operation is the result of [OperationID].
func (r *Runner) State(ctx context.Context, id string) (state records.State, err error) {
	repair, err := r.repair(id)
	if err == nil {
		state, err = repair.State(ctx)
	}
	return state, r.wrap(err)
}

// Resolve stores the real result of a call whose outcome is unknown. v must have the result type
// of the function. In any other state, Resolve changes nothing and returns a [records.StateError].
// After any other error, read the state again.
func (r *Runner) Resolve(ctx context.Context, id string, v any) error {
	repair, err := r.repair(id)
	if err == nil {
		err = repair.Resolve(ctx, func(string) (string, error) { return encode(v) })
	}
	return r.wrap(err)
}

// AllowRetry removes the record of a call whose outcome is unknown, so that the next call runs the
// function. Call it only if the first call had no effect. Its errors are those of [Runner.Resolve].
func (r *Runner) AllowRetry(ctx context.Context, id string) error {
	repair, err := r.repair(id)
	if err == nil {
		err = repair.AllowRetry(ctx)
	}
	return r.wrap(err)
}

func (r *Runner) repair(id string) (operation.Repair, error) {
	recordID, err := r.recordID(id)
	return operation.Repair{Ledger: r.ledger, Locks: r.locks, ID: recordID, Keep: r.keep, Complete: isComplete}, err
}
