package lock

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/internal/base/builtin"
	"github.com/reqlock/reqlock/internal/base/held"
	"github.com/reqlock/reqlock/internal/request/ginctx"
)

// A keyList acquires and releases the keys of one call of DoAll. The Lockers combine concurrent
// commands, so a batch of keys costs one round trip. The list repeats these steps:
//
//  1. Wait for the next key alone. Equal lists then queue for their first key, and a list that
//     starts during an outage makes only one call.
//  2. Try the following keys in batches, without a wait.
//  3. If a key is missed, keep the earlier keys, release the later ones, and return to step 1.
//
// A list waits only for a key that sorts after all keys that it holds, so lists cannot deadlock.
type keyList struct {
	locker   Locker
	options  Options
	deadline time.Time // end of all waits

	parent context.Context // the caller's context
	ctx    context.Context // parent of the leases; cancelled when the context of a held key ends
	cancel context.CancelCauseFunc

	held     []*listKey // in sorted order
	missing  []string   // the keys that follow held
	released atomic.Bool
}

// A listKey is a key that a list has acquired or re-entered.
type listKey struct {
	name    string
	lease   Lease
	outer   *held.Hold  // the caller's hold on a re-entered key, or nil
	unwatch func() bool // set by keep
	ended   error       // reason why the lease has ended too early; set by release
}

// minBatchWait is the shortest Wait with which a list tries batches. A try can make another list
// miss a key, and that list needs time to wait for the release. Otherwise both lists could fail.
const minBatchWait = 100 * time.Millisecond

// acquire returns nil when the list holds all its keys.
func (l *keyList) acquire() error {
	o := l.options
	for len(l.missing) > 0 {
		if l.ctx.Err() != nil {
			return context.Cause(l.ctx)
		}

		key, err := l.takeAlone(l.missing[0], o)
		if err != nil {
			return err
		}
		l.keep(key)

		if key.outer == nil { // A re-entered key has not reached the Locker, so it cannot replace step 1.
			l.takeFreeKeys()
		}
		o = o.WaitUntil(l.deadline)
	}
	return nil
}

// takeAlone waits for one key.
func (l *keyList) takeAlone(name string, o Options) (*listKey, error) {
	listCalls.addWaiters(name, 1)
	defer listCalls.addWaiters(name, -1)
	return l.take(name, o)
}

// takeFreeKeys tries batches until it misses a key, or until no batch is possible.
func (l *keyList) takeFreeKeys() {
	for l.mayTryBatch() {
		size := listCalls.reserveTries(l.missing)
		if size == 0 {
			return
		}
		if complete := l.tryBatch(l.missing[:size]); !complete {
			return
		}
	}
}

func (l *keyList) mayTryBatch() bool {
	if !builtin.Is(l.locker) { // A wrapper can turn a try into a wait, and lists would then deadlock.
		return false
	}

	o := l.options
	affectsOtherCallers := o.Work != "" || o.Interrupt
	canWait := o.Wait >= minBatchWait && time.Now().Before(l.deadline)
	return canWait && !affectsOtherCallers
}

// tryBatch keeps the keys before the first one that it misses, and reports whether it has kept all.
func (l *keyList) tryBatch(names []string) (complete bool) {
	try := l.options
	try.Wait = 0

	tried := make([]*listKey, len(names)) // nil for a missed key
	kept := 0
	defer func() { // also if the Locker panics
		later := slices.DeleteFunc(tried[kept:], func(key *listKey) bool { return key == nil })
		releaseKeys(l.parent, later)
	}()

	runBatch(len(names), func(i int) {
		tried[i], _ = l.take(names[i], try) // Only step 1 fails the list, because a wait can outlast an outage.
	})

	for kept < len(tried) && tried[kept] != nil {
		l.keep(tried[kept])
		kept++
	}
	return kept == len(tried)
}

// take re-enters or acquires one key. It may be called concurrently.
func (l *keyList) take(name string, o Options) (*listKey, error) {
	outer, found := ginctx.Value(l.parent, &held.Query{Locker: l.locker, Key: name}).(held.Hold)
	if found && endOf(outer) == nil {
		return &listKey{name: name, lease: outer.Lease.(Lease), outer: &outer}, nil
	}

	lease, err := l.locker.Acquire(l.ctx, name, o)
	if err != nil {
		return nil, err
	}
	return &listKey{name: name, lease: lease}, nil
}

// keep marks the first missing key as held. From now on, the end of its context cancels the list.
func (l *keyList) keep(key *listKey) {
	l.held = append(l.held, key)
	l.missing = l.missing[1:]

	key.unwatch = context.AfterFunc(key.lease.Context(), func() { l.cancelIfEnded(key) })
	l.cancelIfEnded(key) // AfterFunc could be too late to prevent the next step.
}

func (l *keyList) cancelIfEnded(key *listKey) {
	if ctx := key.lease.Context(); ctx.Err() != nil {
		l.cancel(context.Cause(ctx))
	}
}

// release frees all keys. It returns err, joined with the reason if a lease has ended too early.
func (l *keyList) release(err error) error {
	for _, key := range l.held {
		key.unwatch() // Otherwise cancel would start a goroutine for each key.
	}
	l.released.Store(true)
	l.cancel(ErrReleased)

	releaseKeys(l.parent, l.held)

	for _, key := range l.held {
		if key.ended != nil && !errors.Is(err, ErrLost) { // An outage must not add one line for each key.
			err = errors.Join(err, key.ended)
		}
	}
	return err
}

// releaseKeys releases keys in batches. It starts at the end, so that the next holder of the first
// key finds the other keys free.
func releaseKeys(ctx context.Context, keys []*listKey) {
	if len(keys) == 0 {
		return
	}

	size := listCalls.reserveBatch(len(keys))
	start := len(keys) - size
	defer releaseKeys(ctx, keys[:start]) // the remaining batches, also if the Locker panics
	runBatch(size, func(i int) { keys[start+i].release(ctx) })
}

func (k *listKey) release(ctx context.Context) {
	if k.outer != nil {
		k.ended = endOf(*k.outer)
		return
	}
	if err := k.lease.Release(ctx); errors.Is(err, ErrLost) {
		k.ended = err
	}
}
