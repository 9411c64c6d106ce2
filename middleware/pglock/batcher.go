package pglock

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/reqlock/reqlock/internal/lockcore"
)

// maxBatch limits the number of rows that one statement locks.
const maxBatch = 256

// A batcher runs one statement at a time. The calls that arrive in the meantime share
// the next statement and its commit.
type batcher[R any] struct {
	execute func(context.Context, []lockcore.Claim) (R, error)
	timeout time.Duration
	calls   chan *call[R]
	stopped <-chan struct{}
}

type call[R any] struct {
	ctx   context.Context
	claim lockcore.Claim

	done   chan struct{} // closed when result and err are set
	result R
	err    error
}

// startBatcher returns a batcher that pauses for the given time after each batch.
func startBatcher[R any](w *workers, timeout, pause time.Duration, execute func(context.Context, []lockcore.Claim) (R, error)) *batcher[R] {
	b := &batcher[R]{execute: execute, timeout: timeout, calls: make(chan *call[R], maxBatch), stopped: w.lifetime.Done()}
	w.start(func(ctx context.Context) {
		for {
			select {
			case first := <-b.calls:
				b.runBatch(ctx, first)
				time.Sleep(pause)
			case <-ctx.Done():
				return
			}
		}
	})
	return b
}

// do returns the result of the batch that includes claim. The caller must not modify it.
func (b *batcher[R]) do(ctx context.Context, claim lockcore.Claim) (result R, err error) {
	c := &call[R]{ctx: ctx, claim: claim, done: make(chan struct{})}
	for queue := b.calls; ; queue = nil {
		select {
		case queue <- c:
		case <-c.done:
			return c.result, c.err
		case <-ctx.Done():
			return result, fmt.Errorf("no connection or no reply from PostgreSQL: %w", ctx.Err())
		case <-b.stopped:
			return result, errClosed
		}
	}
}

func (b *batcher[R]) runBatch(ctx context.Context, first *call[R]) {
	batch := []*call[R]{first}
	for len(batch) < maxBatch && len(b.calls) > 0 {
		batch = append(batch, <-b.calls)
	}
	// Without the abandoned calls, a batch has at most one attempt to acquire each key.
	batch = slices.DeleteFunc(batch, func(c *call[R]) bool { return c.ctx.Err() != nil })
	if len(batch) == 0 {
		return
	}
	claims := make([]lockcore.Claim, len(batch))
	for i, c := range batch {
		claims[i] = c.claim
	}
	ctx, cancel := context.WithTimeout(ctx, b.timeout)
	defer cancel()
	result, err := b.execute(ctx, claims)
	for _, c := range batch {
		c.result, c.err = result, err
		close(c.done)
	}
}
