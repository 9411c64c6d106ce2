package node

import (
	"container/list"
	"context"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/redis/redisconn"
	"github.com/reqlock/reqlock/middleware/redislock/internal/wire"
)

const (
	// A batcher is busy for busyTime after it had more than maxQuietCalls concurrent calls.
	// With fewer calls, passing them to another goroutine costs more than a batch saves.
	maxQuietCalls = 4
	busyTime      = 50 * time.Millisecond
)

// A batcher lets concurrent calls of one kind share round trips.
//
// Under light load, each call makes its own round trip on the caller's goroutine. When the
// batcher is busy or at its limit, calls queue and a sender goroutine pipelines them. Below
// the limit, a batch waits neither for a timer nor for the reply to an earlier batch. A
// silent connection therefore delays its whole batch, but no other.
//
// Each call stays a separate command, except in runCombined.
//
// A call that leaves the queue has certainly not been sent. Neither the pool nor the
// AutoPipeline of go-redis gives that guarantee.
type batcher struct {
	server *Server
	pool   *redis.Client    // nil if the calls are patient
	client redisconn.Sender // pool with the application's hooks
	limit  int              // maximum number of concurrent round trips
	size   int              // maximum number of calls per round trip

	// laggingSize, if larger, replaces size while the process lags. The process then makes few round
	// trips, and small batches would let the queue grow although the server is idle.
	laggingSize int
	lagging     atomic.Bool // whether the process has lagged in the latest round trip

	patient bool // whether the calls are patient renewals, which bypass the circuit breaker

	calls   atomic.Int32 // number of calls that are queued or in flight
	waiters sync.Pool    // of Call.done; a channel receives one value per call, which Send takes

	mu         sync.Mutex
	queue      list.List // of *Call, oldest first
	running    int       // slots in use, one per round trip
	collecting bool      // whether a sender is about to take calls from the queue
	busyUntil  time.Time
}

// Send sends c and stores the result in c. An error means that nothing was sent.
//
// maxWait, ctx and the circuit breaker end only the wait for a connection. A call that
// has been sent runs to its end, which takes at most Timeouts.Call plus the lag and
// the time of a restart check.
func (srv *Server) Send(ctx context.Context, maxWait time.Duration, c *Call) (err error) {
	c.Server = srv
	c.done = nil

	b := srv.batchers[c.Op]
	breakerOpen := b.breakerOpen()
	if base.IsClosed(breakerOpen) {
		return srv.Breaker.Err()
	}

	if !srv.running.Enter() {
		return wire.ErrClosed
	}
	defer srv.running.Leave()
	b.calls.Add(1)
	defer b.calls.Add(-1)

	queued := b.enqueue(c)
	if !queued {
		defer b.releaseSlot()
		b.send([]*Call{c})
		return nil
	}

	defer b.waiters.Put(c.done)
	timeout := srv.timeouts.Get(maxWait)
	defer srv.timeouts.Put(timeout)
	select {
	case err := <-c.done:
		return err
	case <-timeout.Done():
		err = wire.ErrPoolBusy
	case <-breakerOpen:
		err = srv.Breaker.Err()
	case <-ctx.Done():
		err = context.Cause(ctx)
	case <-srv.env.Lifetime.Done():
		err = wire.ErrClosed
	}

	if b.dequeue(c) {
		return err
	}
	return <-c.done
}

// breakerOpen returns a channel that is closed when the circuit breaker rejects the batcher's calls.
func (b *batcher) breakerOpen() <-chan struct{} {
	if b.patient {
		return nil
	}
	return b.server.Breaker.Open.Done()
}

// enqueue queues c, or takes a free slot and returns false.
func (b *batcher) enqueue(c *Call) (queued bool) {
	b.mu.Lock()
	defer b.mu.Unlock()

	now := time.Now()
	if b.calls.Load() > maxQuietCalls {
		b.busyUntil = now.Add(busyTime)
	}
	if b.running < b.limit && now.After(b.busyUntil) {
		b.running++
		return false
	}

	done, ok := b.waiters.Get().(chan error)
	if !ok {
		done = make(chan error, 1)
	}
	c.done = done
	c.queued = b.queue.PushBack(c)
	b.startSender()
	return true
}

// dequeue removes c from the queue. It returns false if a batch has already taken c.
func (b *batcher) dequeue(c *Call) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if c.queued != nil {
		b.queue.Remove(c.queued)
	}
	return c.queued != nil
}

// releaseSlot ends a round trip that a caller has made itself.
func (b *batcher) releaseSlot() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.running--
	b.startSender()
}

// startSender starts a goroutine for the next batch if one is needed and a slot is free.
// b.mu must be held. Server.Close waits for the callers that the goroutine serves.
func (b *batcher) startSender() {
	if b.takeSlot() {
		go b.drain()
	}
}

// takeSlot reports whether the caller must collect the next batch. b.mu must be held.
func (b *batcher) takeSlot() bool {
	if b.queue.Len() == 0 || b.collecting || b.running == b.limit {
		return false
	}
	b.running++
	b.collecting = true
	return true
}

// drain sends batches until the queue is empty or has another sender.
func (b *batcher) drain() {
	growStack(0)
	for more := true; more; {
		if batch := b.collect(); len(batch) > 0 {
			b.send(batch)
		}
		b.mu.Lock()
		b.running--
		more = b.takeSlot()
		b.mu.Unlock()
	}
}

// growStack enlarges the stack of a new goroutine in one step. Otherwise the runtime copies
// the stack several times inside go-redis, which costs a tenth of the CPU time under load.
//
//go:noinline
func growStack(i int) byte {
	var frame [10 << 10]byte
	return frame[i]
}

// collect takes the next batch from the queue. It first yields the processor, so that
// goroutines that are ready to run can add their calls.
func (b *batcher) collect() []*Call {
	b.mu.Lock()
	defer b.mu.Unlock()

	size := b.size
	if b.lagging.Load() {
		size = max(size, b.laggingSize)
	}

	if b.queue.Len() < b.size {
		b.mu.Unlock()
		runtime.Gosched()
		b.mu.Lock()
	}

	batch := make([]*Call, 0, min(b.queue.Len(), size))
	for b.queue.Len() > 0 && len(batch) < size {
		c := b.queue.Remove(b.queue.Front()).(*Call)
		c.queued = nil
		if base.IsClosed(b.breakerOpen()) {
			c.done <- b.server.Breaker.Err()
		} else {
			batch = append(batch, c)
		}
	}

	b.collecting = false
	b.startSender()
	return batch
}

// runCombined sends one script for all calls that have a fast path, and the other calls in
// the same round trip. It returns the calls that must still be sent. A batch holds calls of
// one kind, so it has at most one fast path.
//
// This needs Env.SingleShard. A sharding proxy such as Envoy looks like a single server and
// routes a script by its first key, so the other keys would be locked on the wrong shard.
func (srv *Server) runCombined(ctx context.Context, client redisconn.Sender, calls []*Call) (remaining []*Call) {
	combined := new(Call)
	pipeline := []*Call{combined}
	members := make([]*Call, 0, len(calls))
	commands := make([]wire.Command, 0, len(calls))
	for _, c := range calls {
		if c.command.FastPath == nil {
			pipeline = append(pipeline, c)
		} else {
			members = append(members, c)
			commands = append(commands, c.command)
		}
	}
	if len(members) < 2 {
		return calls
	}

	combined.command = commands[0].FastPath.Combine(commands)
	srv.run(ctx, client, pipeline)

	if wire.IsForbidden(combined.Err) || wire.IsCrossSlot(combined.Err) {
		srv.WarnOnce("single shard", fmt.Errorf("WithSingleShard: %w: batches need a second round trip; allow MGET, or remove the option if the server has hash slots", combined.Err))
	}

	replies, _ := combined.Reply.([]any)
	for i, c := range members {
		switch {
		case !combined.Outcome.Replied():
			c.Reply = nil
			c.Outcome = combined.Outcome
			c.Err = combined.Err
			c.Uncertain = c.Uncertain || combined.Uncertain
		case len(replies) == len(members) && replies[i] != nil:
			c.setResult(replies[i], nil)
		default:
			remaining = append(remaining, c)
		}
	}
	return remaining
}
