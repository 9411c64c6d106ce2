// Package turn queues the callers of one process by key, in order of arrival. The first caller
// in a key's queue is its head. In memlock, the head holds the lock. In the other Lockers, the
// head is the only caller of its process that requests the key from the backend.
package turn

import (
	"container/list"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// A Queue holds one queue of callers for each key of type K. T is a value that describes a
// caller to the other callers. The zero value is ready to use. All methods are safe for
// concurrent use.
type Queue[K comparable, T any] struct {
	// Quit optionally returns a channel for a caller. When the channel is closed, the caller's
	// wait ends with ErrQuit. The channel can be nil. Set Quit before using the Queue.
	Quit func(T) <-chan struct{}

	mu    sync.Mutex
	heads map[K]*Turn[K, T] // no entry for a key without callers
}

// A Turn is one caller's entry in a Queue.
type Turn[K comparable, T any] struct {
	queue *Queue[K, T]
	key   K
	value T
	ready chan error    // receives nil when the caller becomes the head; nil if it never waited
	place *list.Element // the element in the head's waiting list; nil unless the caller is waiting

	// waiting lists the waiting callers as *Turn[K, T], oldest first. Only the head has this
	// list, and it can be nil if no caller is waiting.
	waiting *list.List
}

// ErrQuit means that the channel from [Queue.Quit] ended the wait.
var ErrQuit = errors.New("turn: quit")

// Enter waits until the caller is the head of key's queue, for at most wait. If wait is 0,
// Enter tries once. The errors are:
//   - The cause of ctx if ctx is done, even if the caller became the head concurrently.
//   - A [lock.BusyError] if wait has elapsed, or if maxWaiting callers are already waiting.
//   - [ErrQuit].
//   - The error that the head passed to [Turn.Fail].
func (q *Queue[K, T]) Enter(ctx context.Context, key K, value T, wait time.Duration, maxWaiting int) (*Turn[K, T], error) {
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	t, err := q.Join(key, value, wait, maxWaiting, nil)
	if err != nil {
		return nil, err
	}
	if err := t.Wait(ctx, wait); err != nil {
		return nil, err
	}
	return t, nil
}

// Wait is the second half of [Queue.Enter], and returns the same errors. Call it exactly once
// after a successful Join.
func (t *Turn[K, T]) Wait(ctx context.Context, wait time.Duration) (err error) {
	if t.ready == nil {
		return nil
	}

	var quit <-chan struct{}
	if t.queue.Quit != nil {
		quit = t.queue.Quit(t.value)
	}
	timer := time.NewTimer(wait)
	defer timer.Stop()

	select {
	case err = <-t.ready:
	case <-timer.C:
		_, err = t.leave()
	case <-quit:
		var left bool
		left, err = t.leave()
		if left {
			err = ErrQuit
		}
	case <-ctx.Done():
		_, err = t.leave()
	}

	if ctx.Err() != nil {
		if err == nil { // The caller became the head concurrently.
			t.Pass()
		}
		return context.Cause(ctx)
	}
	return err
}

// Join is the first half of [Queue.Enter]. It adds the caller to key's queue without blocking.
// After a successful Join, the caller must call [Turn.Wait].
//
// If refuse is not nil, Join calls it with the value of each caller in the queue, starting with
// the head. If refuse returns an error, Join returns that error before it checks wait and
// maxWaiting. refuse runs with the mutex held, so that no other caller can join during the
// check. It must not call the Queue.
func (q *Queue[K, T]) Join(key K, value T, wait time.Duration, maxWaiting int, refuse func(ahead T) error) (*Turn[K, T], error) {
	q.mu.Lock()
	defer q.mu.Unlock()

	head := q.heads[key]
	if head == nil {
		if q.heads == nil {
			q.heads = make(map[K]*Turn[K, T])
		}
		t := &Turn[K, T]{queue: q, key: key, value: value}
		q.heads[key] = t
		return t, nil
	}

	if refuse != nil {
		if err := head.each(refuse); err != nil {
			return nil, err
		}
	}
	if wait <= 0 {
		return nil, &lock.BusyError{Err: lock.ErrBusy, Ahead: 1 + head.behind()}
	}
	if head.behind() >= maxWaiting {
		return nil, &lock.BusyError{Err: lock.ErrQueueFull, Ahead: 1 + head.behind()}
	}

	t := &Turn[K, T]{queue: q, key: key, value: value, ready: make(chan error, 1)}
	if head.waiting == nil {
		head.waiting = list.New()
	}
	t.place = head.waiting.PushBack(t)
	return t, nil
}

// behind returns the number of callers that wait behind the head t. The mutex must be held.
func (t *Turn[K, T]) behind() int {
	if t.waiting == nil {
		return 0
	}
	return t.waiting.Len()
}

// each calls f with the values of the head t and of the waiting callers, until f returns an
// error. The mutex must be held.
func (t *Turn[K, T]) each(f func(T) error) error {
	if err := f(t.value); err != nil || t.waiting == nil {
		return err
	}
	for e := t.waiting.Front(); e != nil; e = e.Next() {
		if err := f(e.Value.(*Turn[K, T]).value); err != nil {
			return err
		}
	}
	return nil
}

// AnyBehind reports whether f returns true for a caller that waits behind the head t. f runs
// with the mutex held, and must not call the Queue.
func (t *Turn[K, T]) AnyBehind(f func(T) bool) bool {
	t.queue.mu.Lock()
	defer t.queue.mu.Unlock()
	if t.waiting == nil {
		return false
	}
	for e := t.waiting.Front(); e != nil; e = e.Next() {
		if f(e.Value.(*Turn[K, T]).value) {
			return true
		}
	}
	return false
}

// Waited reports whether another caller was the head when t joined.
func (t *Turn[K, T]) Waited() bool { return t.ready != nil }

// leave removes t from the queue and returns a BusyError. If Pass or Fail has already ended the
// wait, leave returns false and the result of that call.
func (t *Turn[K, T]) leave() (left bool, err error) {
	t.queue.mu.Lock()
	defer t.queue.mu.Unlock()
	if t.place == nil {
		return false, <-t.ready // does not block, because grant sends with the mutex held
	}
	ahead := 1
	for e := t.place.Prev(); e != nil; e = e.Prev() {
		ahead++
	}
	t.queue.heads[t.key].waiting.Remove(t.place)
	t.place = nil
	return true, &lock.BusyError{Err: lock.ErrBusy, Ahead: ahead}
}

// grant ends the wait of t with the result err. The mutex must be held.
func (t *Turn[K, T]) grant(err error) {
	t.place = nil
	t.ready <- err // does not block, because ready is buffered and t is granted only once
}

// Pass removes the head t, and makes the oldest waiting caller the head. After an earlier Pass
// or Fail, it does nothing.
func (t *Turn[K, T]) Pass() {
	t.queue.mu.Lock()
	defer t.queue.mu.Unlock()
	if t.queue.heads[t.key] != t {
		return
	}
	if t.behind() == 0 {
		delete(t.queue.heads, t.key)
		return
	}

	next := t.waiting.Remove(t.waiting.Front()).(*Turn[K, T])
	next.waiting = t.waiting
	t.waiting = nil
	t.queue.heads[t.key] = next
	next.grant(nil)
}

// Fail removes the head t, and ends the wait of all other callers with err. They then do not
// have to repeat the head's failed attempt one after another.
func (t *Turn[K, T]) Fail(err error) {
	t.queue.mu.Lock()
	defer t.queue.mu.Unlock()
	if t.queue.heads[t.key] != t {
		return
	}
	delete(t.queue.heads, t.key)
	if t.behind() == 0 {
		return
	}
	for e := t.waiting.Front(); e != nil; e = e.Next() {
		e.Value.(*Turn[K, T]).grant(err)
	}
}

// Keys returns the keys that have at least one caller, in any order.
func (q *Queue[K, T]) Keys() []K {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.Collect(maps.Keys(q.heads))
}

// Head returns the value of the head of key's queue.
func (q *Queue[K, T]) Head(key K) (value T, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if head := q.heads[key]; head != nil {
		return head.value, true
	}
	return value, false
}

// Next returns the value of the oldest caller that is waiting for key.
func (q *Queue[K, T]) Next(key K) (value T, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if head := q.heads[key]; head != nil && head.behind() > 0 {
		return head.waiting.Front().Value.(*Turn[K, T]).value, true
	}
	return value, false
}

// Ahead returns the number of callers in key's queue, including the head.
func (q *Queue[K, T]) Ahead(key K) int {
	q.mu.Lock()
	defer q.mu.Unlock()
	if head := q.heads[key]; head != nil {
		return 1 + head.behind()
	}
	return 0
}
