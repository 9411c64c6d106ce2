package node

import (
	"context"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/middleware/redislock/internal/async"
	"github.com/reqlock/reqlock/middleware/redislock/internal/wire"
)

const (
	// StoreCleanupTime is how long a failed drop or cancellation is retried.
	StoreCleanupTime = 10 * time.Minute

	firstCleanupBackoff = async.Backoff(100 * time.Millisecond)

	// maxCleanups bounds memory during a long outage. Beyond it, a lock stays until its
	// TTL ends, a claim stays as long as a record, and a reservation stays charged.
	maxCleanups = 10_000
)

// A cleaner repeats commands that remove state from Redis until the server runs them.
// Its goroutine exists only while there is work. It sends batches, because Redis can
// grant the lock to an abandoned token until that token has been removed.
type cleaner struct {
	server   *Server
	wake     chan struct{} // ends a pause early
	finished sync.WaitGroup

	mu       sync.Mutex
	pending  []cleanup
	latest   map[string]chan struct{} // cleanup.done of the latest unfinished task, by key
	running  bool
	closedAt time.Time // zero while the cleaner is open
}

type cleanup struct {
	key      string
	build    BuildFunc
	deadline time.Time
	done     chan struct{} // closed when the server has replied, or the task has left this cleaner
}

// CleanUp sends a command in the background, and retries it for at most retryFor.
func (srv *Server) CleanUp(key string, retryFor time.Duration, build BuildFunc) {
	cl := &srv.cleaner
	cl.mu.Lock()
	defer cl.mu.Unlock()
	if !cl.closedAt.IsZero() || len(cl.pending) >= maxCleanups {
		return
	}
	cl.latest[key] = make(chan struct{})
	cl.pending = append(cl.pending, cleanup{key, build, time.Now().Add(retryFor), cl.latest[key]})
	if !cl.running {
		cl.running = true
		cl.finished.Go(cl.run)
	}
}

// Cleaning returns a channel that is closed when the latest clean-up of key has ended, or nil if
// there is none. It ends the cleaner's pause, because the caller needs the key.
func (srv *Server) Cleaning(key string) <-chan struct{} {
	cl := &srv.cleaner
	cl.mu.Lock()
	defer cl.mu.Unlock()
	done := cl.latest[key]
	if done == nil || srv.Breaker.Open.IsSet() {
		return nil
	}
	base.TrySend(cl.wake, struct{}{})
	return done
}

func (cl *cleaner) finish(task cleanup) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	if cl.latest[task.key] == task.done {
		delete(cl.latest, task.key)
	}
	if !base.IsClosed(task.done) {
		close(task.done)
	}
}

// run sends batches until no task is left or the Locker is closed. It pauses only after a batch in
// which every task has failed.
func (cl *cleaner) run() {
	backoff := firstCleanupBackoff
	var failed []cleanup
	for {
		batch := cl.nextBatch(failed)
		if len(batch) == 0 {
			return
		}

		failed = cl.send(batch)
		if len(failed) < len(batch) {
			backoff = firstCleanupBackoff // one refused key must not delay the others
			continue
		}

		if !base.SleepOrWake(cl.server.env.Lifetime, backoff.Next(), cl.wake) {
			return
		}
	}
}

// nextBatch appends failed to the queue and takes the next batch from its front.
func (cl *cleaner) nextBatch(failed []cleanup) (batch []cleanup) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	cl.pending = append(cl.pending, failed...)
	outOfTime := !cl.closedAt.IsZero() && time.Since(cl.closedAt) > cl.server.env.Timeouts.Step
	if len(cl.pending) == 0 || outOfTime {
		cl.pending = nil
		cl.running = false
		return nil
	}

	n := min(len(cl.pending), wire.MaxBatch)
	batch, cl.pending = cl.pending[:n], cl.pending[n:]
	return batch
}

// send makes one round trip and returns the tasks to retry on this server.
func (cl *cleaner) send(batch []cleanup) (failed []cleanup) {
	srv := cl.server
	calls := make([]*Call, len(batch))
	for i, task := range batch {
		calls[i] = &Call{Key: task.key, Build: task.build}
	}
	srv.SendNow(context.Background(), cl.server.env.Timeouts.Call, calls)

	for i, task := range batch {
		err := calls[i].Err
		next := srv
		if err != nil && srv.cluster != nil {
			next = srv.cluster.Next(task.key, srv, err)
		}

		left := time.Until(task.deadline)
		if next != srv {
			next.CleanUp(task.key, left, task.build)
		} else if err != nil && left > 0 {
			failed = append(failed, task)
			if !calls[i].Outcome.Replied() {
				continue // the callers of Cleaning must keep waiting
			}
		}
		cl.finish(task)
	}
	return failed
}

// flush sends the pending commands now, and waits briefly for their replies.
func (cl *cleaner) flush() {
	base.TrySend(cl.wake, struct{}{})
	env := cl.server.env
	async.Poll(env.Lifetime, env.Timeouts.Step/2, func() bool {
		cl.mu.Lock()
		defer cl.mu.Unlock()
		return !cl.running
	})
}

// close lets the cleaner start batches for one more Timeouts.Step, unless Redis fails
// first. Whatever remains in Redis expires by itself.
func (cl *cleaner) close() {
	cl.mu.Lock()
	cl.closedAt = time.Now()
	cl.mu.Unlock()
	cl.finished.Wait()
}
