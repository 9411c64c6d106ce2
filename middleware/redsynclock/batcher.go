package redsynclock

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"
)

// maxBatch limits the calls in one round trip, and the calls in the queue.
const maxBatch = 1024

// A batcher makes one round trip after another to one Redis process. The calls
// that arrive during a round trip share the next one.
//
// One connection is enough for that, and it keeps failures simple: a connection
// that goes silent fails one batch, and leaves no pool of equally dead
// connections behind.
type batcher struct {
	conn  *connection
	calls chan *call

	lifetime context.Context
	stop     context.CancelFunc
	workers  sync.WaitGroup
}

// A call is a group of commands that Redis must run in order.
type call struct {
	ctx  context.Context
	cmds []redis.Cmder
	done chan struct{} // closed when cmds have their results
}

func startBatcher(conn *connection) *batcher {
	b := &batcher{conn: conn, calls: make(chan *call, maxBatch)}
	b.lifetime, b.stop = context.WithCancel(context.Background())
	b.workers.Go(b.run)
	b.workers.Go(func() { conn.endpoint.WatchMaster(b.lifetime) })
	return b
}

func (b *batcher) close() {
	b.stop()
	_ = b.conn.endpoint.Close() // ends the round trip in flight
	b.workers.Wait()
}

func (b *batcher) send(ctx context.Context, _ string, cmds []redis.Cmder) error {
	c := &call{ctx: ctx, cmds: cmds, done: make(chan struct{})}
	for queue := b.calls; ; queue = nil {
		select {
		case queue <- c:
		case <-c.done:
			return firstError(cmds)
		case <-ctx.Done():
			return fmt.Errorf("%w: %w", errNoReply, ctx.Err())
		case <-b.lifetime.Done():
			return redis.ErrClosed
		}
	}
}

func (b *batcher) run() {
	for {
		select {
		case first := <-b.calls:
			// The server can have closed an idle connection, so each call has two attempts.
			failed := b.roundTrip(b.collect(first))
			for _, c := range b.roundTrip(failed) {
				close(c.done)
			}
		case <-b.lifetime.Done():
			return
		}
	}
}

func (b *batcher) collect(first *call) []*call {
	batch := make([]*call, min(1+len(b.calls), maxBatch))
	batch[0] = first
	for i := 1; i < len(batch); i++ {
		batch[i] = <-b.calls
	}
	return batch
}

// roundTrip completes the calls that get a reply, and returns the calls that need
// a new connection. It drops abandoned calls, so that they take no lock.
func (b *batcher) roundTrip(batch []*call) (failed []*call) {
	if len(batch) == 0 {
		return nil
	}
	if err := b.conn.connect(b.lifetime); err != nil {
		for _, c := range batch {
			setErrors(c.cmds, err)
		}
		return batch
	}
	batch = slices.DeleteFunc(batch, func(c *call) bool { return c.ctx.Err() != nil })
	switch len(batch) {
	case 0:
	case 1:
		b.conn.process(batch[0].ctx, batch[0].cmds) // tracing hooks need the caller's context
	default:
		cmds, deadline := merge(batch)
		ctx, cancel := context.WithDeadline(b.lifetime, deadline)
		defer cancel()
		b.conn.process(ctx, cmds)
	}
	for _, c := range batch {
		if needsNewConnection(firstError(c.cmds)) {
			failed = append(failed, c)
		} else {
			close(c.done)
		}
	}
	if len(failed) > 0 {
		b.conn.disconnect()
	}
	return failed
}

// merge returns the commands of all calls, and the latest deadline.
func merge(batch []*call) (cmds []redis.Cmder, latest time.Time) {
	cmds = make([]redis.Cmder, 0, 2*len(batch))
	for _, c := range batch {
		cmds = append(cmds, c.cmds...)
		if deadline, _ := c.ctx.Deadline(); deadline.After(latest) {
			latest = deadline
		}
	}
	return cmds, latest
}
