// Package outage decides what a request does when a store is unavailable before its handler runs.
package outage

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A Stage is a kind of call. Each has its own outages, because stages can use different stores,
// and a full store still serves reads.
type Stage int

// The stages that call a store before the handler runs.
const (
	LookUp Stage = iota
	Acquire
	Slot
	Claim
	Reserve
	ReadLog
	stages
)

const (
	maxWaiting = 10_000 // requests per guard

	// The pause grows with the number of waiting requests, because a store that refuses writes
	// opens no circuit breaker and receives every attempt.
	minPause, pausePerRequest = 100 * time.Millisecond, 200 * time.Microsecond

	// Aftermath is the time after a failure in which contention can be a result of the outage:
	// a command that timed out may have taken a lock or a reservation, and releases are late.
	Aftermath = time.Second

	// forgetAfter is the time without a call after which a failure starts a new outage.
	forgetAfter = time.Minute

	// maxCallTime is the most that one call counts as time in an outage. A call that fails later
	// has spent the rest waiting for a lock or a slot, while the store worked.
	maxCallTime = time.Second

	// Only minRepeats requests, plus one in every waitersPerRepeat, repeat a stage concurrently.
	// The backlog therefore drains as fast as the store replies. If all requests were sent together,
	// their calls would time out in a busy store, and the clean-ups would keep that store overloaded.
	// A call counts for at most maxRepeatTime, because it may be waiting for a lock or a slot.
	minRepeats, waitersPerRepeat = 2, 32
	maxRepeatTime                = 250 * time.Millisecond
	repeatCapacity               = 1 << 20 // the concurrent calls have equal shares of it
)

// A Tracker holds the outages that the requests of one guard have met. It is safe for
// concurrent use.
type Tracker struct {
	Limit time.Duration // argument of middleware.WithOutageWait

	queues  [stages]queue
	waiting atomic.Int64                 // requests in all queues
	outages [stages]atomic.Pointer[span] // nil if the stage's latest call got a reply
	failed  atomic.Pointer[time.Time]    // latest failure of any stage, or end of the pause after it
}

// A queue holds the requests that wait to repeat their call in one stage. With one queue for all stages,
// a request that already holds its key would wait behind the new requests, and delay its duplicates.
type queue struct {
	setUp   sync.Once
	repeats *semaphore.Weighted
	waiting atomic.Int64
}

// A span holds the times of the first and the latest failure of an outage.
type span struct{ first, last time.Time }

// NewWait returns the Wait of a new request, or nil if requests do not wait.
func (t *Tracker) NewWait() *Wait {
	if t.Limit == 0 {
		return nil
	}
	return &Wait{tracker: t}
}

// recordFailure starts or extends the outage of stage, and returns the time for which stage has
// been failing.
func (t *Tracker) recordFailure(stage Stage) time.Duration {
	now := time.Now()
	t.failed.Store(&now)

	current := span{now, now}
	if old := t.outages[stage].Load(); old != nil {
		// If the failures stopped before the requests gave up, the store had returned.
		gaveUp := old.last.Sub(old.first) >= t.Limit
		gap := now.Sub(old.last)
		sameOutage := gap <= Aftermath+maxCallTime || (gaveUp && gap <= forgetAfter)
		if sameOutage {
			current.first = old.first
		}
	}
	t.outages[stage].Store(&current)
	return now.Sub(current.first)
}

// A Wait is the time that one request can spend on outages, in all its stages together. It is
// safe for concurrent use. A nil Wait never waits.
type Wait struct {
	tracker *Tracker
	repeat  atomic.Pointer[func()] // ends the count of the latest repeated call

	mu       sync.Mutex
	deadline time.Time // zero before the first failure
	resumed  time.Time // the end of the latest pause
}

// Again reports whether a call should be repeated, and pauses before it returns true. It must get
// the result of each call in a stage, including nil.
func (w *Wait) Again(ctx context.Context, stage Stage, err error) bool {
	if w == nil || ctx.Err() != nil {
		return false
	}

	t := w.tracker
	if end := w.repeat.Load(); end != nil {
		(*end)()
	}

	if !errors.Is(err, lock.ErrUnavailable) {
		if t.outages[stage].Load() != nil {
			t.outages[stage].Store(nil)
		}
		contended := errors.Is(err, lock.ErrBusy) && !base.Is[*lock.SameError](err)
		if !contended {
			return false
		}
		return w.AfterContention(ctx)
	}

	limit := t.Limit
	outageAge := t.recordFailure(stage)
	if outageAge > t.Limit {
		limit = 0 // In a long outage, new requests do not start to wait.
	}
	left := w.timeLeft(limit)
	if known, ok := errors.AsType[*lock.UnavailableError](err); ok && known.After > left {
		return false
	}

	mayRepeat := w.pause(ctx, stage, left)
	if !mayRepeat {
		return false
	}
	t.failed.Store(new(time.Now())) // the request can hold a lock, so the aftermath starts only now
	return true
}

// AfterContention is like Again for a call that found a lock or a quota in use. It returns true
// only in the [Aftermath] of a failure.
func (w *Wait) AfterContention(ctx context.Context) bool {
	if w == nil {
		return false
	}
	failed := w.tracker.failed.Load()
	return failed != nil && time.Since(*failed) < Aftermath && w.Pause(ctx)
}

// Pause is like Again for a failure that concerns only this request. It records no outage.
func (w *Wait) Pause(ctx context.Context) bool {
	return w != nil && w.pause(ctx, Acquire, w.timeLeft(w.tracker.Limit))
}

// timeLeft starts the wait with limit, unless it has already started.
func (w *Wait) timeLeft(limit time.Duration) time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	now := time.Now()
	if w.deadline.IsZero() {
		w.deadline = now.Add(limit)
	} else if w.deadline.After(w.resumed) {
		w.deadline = w.deadline.Add(max(0, now.Sub(w.resumed)-maxCallTime))
	}
	w.resumed = now
	return w.deadline.Sub(now)
}

// pause waits until the request may repeat its call, but at most for left.
func (w *Wait) pause(ctx context.Context, stage Stage, left time.Duration) bool {
	t := w.tracker
	n := t.waiting.Add(1)
	defer t.waiting.Add(-1)
	if left <= 0 || n > maxWaiting {
		return false
	}

	q := &t.queues[stage]
	queued := q.waiting.Add(1)
	defer q.waiting.Add(-1)

	limited, cancel := context.WithTimeout(ctx, left)
	defer cancel()
	base.Sleep(limited, base.Jitter(min(max(minPause, time.Duration(n)*pausePerRequest), Aftermath/2)))

	q.setUp.Do(func() { q.repeats = semaphore.NewWeighted(repeatCapacity) })
	share := repeatCapacity / (minRepeats + queued/waitersPerRepeat)
	if err := q.repeats.Acquire(limited, share); err == nil { // the last attempt needs no share
		end := sync.OnceFunc(func() { q.repeats.Release(share) })
		time.AfterFunc(maxRepeatTime, end)
		w.repeat.Store(&end)
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.resumed = time.Now()
	return ctx.Err() == nil
}

// Retry repeats call for as long as w.Again allows, and returns the last result.
func (w *Wait) Retry[T any](ctx context.Context, stage Stage, call func() (T, error)) (T, error) {
	for {
		result, err := call()
		retry := w.Again(ctx, stage, err)
		if !retry {
			return result, err
		}
	}
}
