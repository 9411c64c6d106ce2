// Package pending repeats failed writes in the background, so that the result and the charge
// of a finished handler reach their store after an outage.
package pending

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/base"
)

const (
	retryTime = 10 * time.Minute // time after which a write is given up
	closeWait = 10 * time.Second // time for which Close lets the retries continue
	maxPause  = 200 * time.Millisecond

	// refusalEffect is the time for which ErrTooLarge keeps a Queue from rejecting new work.
	refusalEffect = 3 * time.Second

	maxWrites, maxBytes           = 100_000, 128 << 20 // limits of a Queue
	maxBatchWrites, maxBatchBytes = 128, 1 << 20       // limits of the concurrent attempts
)

// The reasons for giving up. Each names its remedy.
var (
	errClosedEarly = errors.New("the Locker was closed during a request or a job: at shutdown, wait for http.Server.Shutdown and for every job before you call Close")
	errShutdown    = fmt.Errorf("the store was unavailable during a shutdown, and Close waits only %v: avoid deployments during an outage", closeWait)
	errStore       = errors.New("check the health and the free memory of the store")
	errFull        = fmt.Errorf("%w: too many writes are waiting", errStore)

	// ErrTooLarge is the error of a Try whose store accepts smaller writes.
	ErrTooLarge = errors.New("the store accepts only smaller results: raise its size limit, such as proto-max-bulk-len, or the Locker's timeout")
)

// A Write is a call to a store that has failed once.
type Write struct {
	Size int          // bytes that the Write keeps in memory
	Try  func() error // one attempt; must take a bounded time and be safe to repeat
	Done func(error)  // called once, with nil after a success, or with the reason for giving up

	deadline time.Time
}

// A Queue repeats the failed writes of one store. Its goroutine exists only while writes are
// pending. The zero value is ready to use, and all methods are safe for concurrent use.
type Queue struct {
	worker  sync.WaitGroup
	tracked sync.Map // set of *func() bool; see Track

	mu            sync.Mutex
	waiting       []*Write
	writes, bytes int // totals of the waiting and the running writes
	running       bool
	stopAt        time.Time // end of all retries; zero until Close
	lastFailure   time.Time
	lastRefusal   time.Time // time of the latest ErrTooLarge
}

// Add repeats w until it succeeds or its time is up. If the Queue is full or closed, Add gives
// up immediately.
func (q *Queue) Add(w Write) {
	w.deadline = time.Now().Add(retryTime)
	if err := q.push(&w); err != nil {
		w.Done(err)
	}
}

// push adds w to the Queue and starts the worker if necessary. It fails if the Queue is closed or
// has no room for w.
func (q *Queue) push(w *Write) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.lastFailure = time.Now()

	closed := !q.stopAt.IsZero() && !q.running
	if closed {
		return errClosedEarly
	}
	full := q.writes >= maxWrites || q.bytes >= maxBytes
	onlySmallWritesFit := q.bytes >= maxBytes*3/4
	if full || (onlySmallWritesFit && w.Size > maxBatchBytes) {
		return errFull
	}

	q.waiting = append(q.waiting, w)
	q.writes++
	q.bytes += w.Size

	if !q.running {
		q.running = true
		q.worker.Go(q.run)
	}
	return nil
}

// Backlogged reports whether new work must be rejected. That starts at a quarter of the limits,
// which leaves room for the writes of handlers that are already running. Writes that are too
// large for a working store are no reason to reject other work.
func (q *Queue) Backlogged() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	tooManyBytes := q.bytes >= maxBytes/4 && time.Since(q.lastRefusal) > refusalEffect
	return q.writes >= maxWrites/4 || tooManyBytes
}

// RecordFailure records that a call to the store has failed.
func (q *Queue) RecordFailure() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.lastFailure = time.Now()
}

// FailedRecently reports whether the store has failed so recently that other processes can still
// have pending writes.
func (q *Queue) FailedRecently() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return time.Since(q.lastFailure) < retryTime
}

// Track registers a writer that repeats its own writes, such as the log of a stream. Close waits
// for the call of done only if ended returns true, because a running handler can take any time.
func (q *Queue) Track(ended func() bool) (done func()) {
	q.tracked.Store(&ended, nil)
	return func() { q.tracked.Delete(&ended) }
}

// Close waits for up to ten seconds for the pending writes and the tracked writers, and then gives
// up. Call it before the store closes its connections.
func (q *Queue) Close() {
	q.mu.Lock()
	if q.stopAt.IsZero() {
		q.stopAt = time.Now().Add(closeWait)
	}
	stopAt := q.stopAt
	q.mu.Unlock()

	for key := range q.tracked.Range {
		ended := *key.(*func() bool)
		for time.Now().Before(stopAt) && ended() {
			if _, running := q.tracked.Load(key); !running {
				break
			}
			time.Sleep(time.Millisecond)
		}
	}
	q.worker.Wait()
}

// CloseError returns the reason and the remedy for a write that failed because of Close.
func (q *Queue) CloseError() error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if time.Now().Before(q.stopAt) {
		return errClosedEarly
	}
	return errShutdown
}

// run attempts the writes in batches until the Queue is empty. It pauses only after a batch without
// any success, so a backlog drains at full speed.
func (q *Queue) run() {
	for {
		batch, stopped := q.nextBatch()
		if len(batch) == 0 {
			return
		}

		finished := make([]bool, len(batch))
		var attempts sync.WaitGroup
		for i, w := range batch {
			attempts.Go(func() { finished[i] = q.attempt(w, stopped) })
		}
		attempts.Wait()

		if !slices.Contains(finished, true) {
			time.Sleep(base.Jitter(maxPause))
		}
	}
}

// nextBatch takes writes from the front of the Queue. stopped reports that Close has waited
// long enough.
func (q *Queue) nextBatch() (batch []*Write, stopped bool) {
	q.mu.Lock()
	defer q.mu.Unlock()

	bytes := 0
	for len(q.waiting) > 0 && len(batch) < maxBatchWrites && bytes < maxBatchBytes {
		w := q.waiting[0]
		q.waiting[0] = nil // The array must not keep a finished write in memory.
		q.waiting = q.waiting[1:]

		batch = append(batch, w)
		bytes += w.Size
	}

	q.running = len(batch) > 0
	return batch, !q.stopAt.IsZero() && time.Now().After(q.stopAt)
}

// attempt tries w once, and reports whether w is finished. A failed write goes to the back of
// the Queue, so that one unavailable shard does not block the writes to the others.
func (q *Queue) attempt(w *Write, stopped bool) (finished bool) {
	err := errShutdown
	if !stopped {
		err = try(w)
	}
	finished = err == nil || stopped || time.Now().After(w.deadline)

	q.mu.Lock()
	if errors.Is(err, ErrTooLarge) {
		q.lastRefusal = time.Now()
	}
	if finished {
		q.writes--
		q.bytes -= w.Size
	} else {
		q.waiting = append(q.waiting, w)
	}
	q.mu.Unlock()

	if finished {
		if err != nil && !stopped {
			err = fmt.Errorf("%w: %w", errStore, err)
		}
		w.Done(err)
	}
	return finished
}

// try recovers, because a panic in an application's store would otherwise end the process.
func try(w *Write) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("the store panicked: %v", p)
		}
	}()
	return w.Try()
}

// An Owner is embedded in a store whose Close method closes its Queue. Embedding it under an
// unexported alias adds nothing to the store's API.
type Owner struct{ q Queue }

func (o *Owner) queue() *Queue { return &o.q }

// Of returns the Queue of a store that embeds an [Owner], and a new Queue for any other store.
func Of(store any) *Queue {
	if owner, ok := store.(interface{ queue() *Queue }); ok {
		return owner.queue()
	}
	return new(Queue)
}

// A Signal runs one function after a [Write] has finished. Unlike a channel, it runs the function
// inside Done, so [Queue.Close] waits for the function too. The zero value is ready to use.
type Signal struct {
	mu    sync.Mutex
	fired bool
	then  func()
}

// Then makes Fire call f. If Fire has already been called, Then does nothing and returns false.
func (s *Signal) Then(f func()) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.fired {
		s.then = f
	}
	return !s.fired
}

// Fire calls the function from Then, if there is one. Further calls do nothing.
func (s *Signal) Fire() {
	s.mu.Lock()
	then := s.then
	s.fired = true
	s.then = nil
	s.mu.Unlock()

	if then != nil {
		then()
	}
}
