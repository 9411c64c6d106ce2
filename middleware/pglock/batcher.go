package pglock

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/lockcore"
)

// A batch is full when its calls have maxBatchBytes. Each call counts as at least
// minCallBytes, which limits the number of rows that one statement locks.
const (
	maxBatch      = 256
	maxBatchBytes = 1 << 20
	minCallBytes  = maxBatchBytes / maxBatch
)

var errOverloaded = fmt.Errorf("%w: the call has waited too long for a connection or a processor", lag.ErrOverloaded)

// A batcher combines the calls that wait at its gate into one statement and one commit.
// A is the argument of a call, and R is the result of a batch.
type batcher[A, R any] struct {
	db      *database
	execute func(context.Context, []A) (R, error)
	calls   chan *call[A, R]
	waiting atomic.Int64 // bytes of the calls that are not in a batch yet
	stopped <-chan struct{}
}

type call[A, R any] struct {
	argument A
	bytes    int
	dequeued atomic.Bool // whether the call is in a batch or was abandoned

	done   chan struct{} // closed when result and err are set
	result R
	err    error
}

func startBatcher[A, R any](w *workers, db *database, enter gate, execute func(context.Context, []A) (R, error)) *batcher[A, R] {
	b := &batcher[A, R]{db: db, execute: execute, calls: make(chan *call[A, R], maxBatch), stopped: w.lifetime.Done()}
	w.start(func(ctx context.Context) { b.dispatch(ctx, w, enter) })
	return b
}

// dispatch starts a batch whenever a call waits and the gate opens, until ctx is done.
func (b *batcher[A, R]) dispatch(ctx context.Context, w *workers, enter gate) {
	for {
		var first *call[A, R]
		select {
		case first = <-b.calls:
		case <-ctx.Done():
			return
		}

		leave, err := enter(ctx)
		if err != nil {
			return
		}

		batch := b.fill(first)
		w.start(func(ctx context.Context) {
			defer leave()
			b.run(ctx, batch)
		})
	}
}

// do returns the result of the batch that includes argument. The caller must not modify it.
func (b *batcher[A, R]) do(ctx context.Context, argument A) (R, error) {
	return b.doSized(ctx, argument, 0)
}

// doSized is like do for an argument that can be large.
//
// After the timeout, a call fails with errOverloaded if it still waits while other statements
// succeed. If it has been sent by then, it waits for its reply. Otherwise an overloaded
// database would only work for callers that are about to give up.
//
// A patient renewal has no timeout, and bypasses the circuit breaker.
func (b *batcher[A, R]) doSized(ctx context.Context, argument A, bytes int) (result R, err error) {
	timeout := context.Background()
	if !lockcore.IsPatient(ctx) {
		if err := b.db.health.Err(); err != nil {
			return result, err
		}
		var cancel context.CancelFunc
		timeout, cancel = lag.WithTimeout(timeout, b.db.timeout)
		defer cancel()
	}

	c := &call[A, R]{argument: argument, bytes: max(bytes, minCallBytes), done: make(chan struct{})}
	b.waiting.Add(int64(c.bytes))
	defer b.dequeue(c)

	queue := b.calls
	expired := timeout.Done()
	start := time.Now()
	for {
		select {
		case queue <- c:
			queue = nil // the call is queued only once
		case <-c.done:
			return c.result, c.err
		case <-expired:
			wait := b.db.measure(timeout, start)
			wait.Queued = true // a call that has been sent can have spent most of its time in the queue
			if !wait.Overloaded() {
				return b.giveUp(timeout, c, start)
			}
			if b.dequeue(c) {
				return result, errOverloaded
			}
			expired = nil // the call is in a batch, so it waits for its reply
		case <-ctx.Done():
			return b.giveUp(ctx, c, start)
		case <-b.stopped:
			return result, errClosed
		}
	}
}

// giveUp ends the wait of c after ctx is done. It prefers a reply that has already arrived.
func (b *batcher[A, R]) giveUp(ctx context.Context, c *call[A, R], start time.Time) (result R, err error) {
	if base.IsClosed(c.done) {
		return c.result, c.err
	}
	if ctx.Err() == context.DeadlineExceeded {
		wait := b.db.measure(ctx, start)
		wait.Queued = b.dequeue(c)
		if wait.Overloaded() {
			return result, errOverloaded
		}
		b.db.dropIdleIfSilent(start)
	}
	return result, fmt.Errorf("%s: no connection or no reply: %w", b.db.name, ctx.Err())
}

// backlogged reports whether more calls are waiting than fit into one batch.
func (b *batcher[A, R]) backlogged() bool { return b.waiting.Load() > maxBatchBytes }

// dequeue reports whether c was still waiting.
func (b *batcher[A, R]) dequeue(c *call[A, R]) bool {
	if c.dequeued.Swap(true) {
		return false
	}
	b.waiting.Add(-int64(c.bytes))
	return true
}

// fill returns the next batch. It takes only calls that were queued when it began, and skips
// the abandoned ones. A batch therefore has at most one attempt to acquire each key.
func (b *batcher[A, R]) fill(first *call[A, R]) (batch []*call[A, R]) {
	c := first
	bytes := 0
	for left := len(b.calls); ; left-- {
		if stillWaiting := b.dequeue(c); stillWaiting {
			batch = append(batch, c)
			bytes += c.bytes
		}
		if bytes >= maxBatchBytes || left == 0 {
			return batch
		}
		c = <-b.calls
	}
}

func (b *batcher[A, R]) run(ctx context.Context, batch []*call[A, R]) {
	if len(batch) == 0 {
		return
	}
	arguments := make([]A, len(batch))
	for i, c := range batch {
		arguments[i] = c.argument
	}
	result, err := b.execute(ctx, arguments)
	for _, c := range batch {
		c.result, c.err = result, err
		close(c.done)
	}
}
