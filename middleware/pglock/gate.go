package pglock

import (
	"context"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/reqlock/reqlock/internal/base"
)

// A gate waits until the next statement may run. It fails only if ctx is done. After a
// success, the caller must call leave when its statement has ended.
type gate func(ctx context.Context) (leave func(), err error)

// newGate returns a gate that admits n concurrent statements, in order of arrival.
func newGate(n int) gate {
	slots := semaphore.NewWeighted(int64(n))
	leave := func() { slots.Release(1) }
	return func(ctx context.Context) (func(), error) { return leave, slots.Acquire(ctx, 1) }
}

// limit returns a gate that uses at most n of the slots of g.
func (g gate) limit(n int) gate {
	outer := newGate(n)
	return func(ctx context.Context) (func(), error) {
		leaveOuter, err := outer(ctx)
		if err != nil {
			return nil, err
		}
		leave, err := g(ctx)
		if err != nil {
			leaveOuter()
			return nil, err
		}
		return func() { leave(); leaveOuter() }, nil
	}
}

// unless returns a gate that stays closed while blocked returns true.
func (g gate) unless(blocked func() bool) gate {
	return func(ctx context.Context) (func(), error) {
		for blocked() && base.Sleep(ctx, time.Millisecond) {
		}
		return g(ctx)
	}
}

// paced returns a gate that frees a slot only after a pause.
func (g gate) paced(pause time.Duration) gate {
	return func(ctx context.Context) (func(), error) {
		leave, err := g(ctx)
		return func() { time.Sleep(pause); leave() }, err
	}
}
