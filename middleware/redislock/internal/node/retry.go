package node

import (
	"time"

	"github.com/reqlock/reqlock/middleware/redislock/internal/async"
	"github.com/reqlock/reqlock/middleware/redislock/internal/wire"
)

const (
	// maxAttempts ends the retries of a constant failure early if the timeout is long.
	maxAttempts = 128

	// After the immediate attempts, a pause keeps a constant failure from spinning.
	immediateAttempts = 5
	retryPause        = 2 * time.Millisecond
)

// retryWindow returns the time within which a failure counts as quick and is retried.
func (srv *Server) retryWindow() time.Duration { return srv.env.Timeouts.Step / 2 }

// send completes the calls, and retries those that fail quickly.
//
// A quick failure usually comes from a connection that the server has closed. With
// TLS, a whole pool can be closed and each connection reveals that only when it is
// used, so such failures are retried for the whole retryWindow. A definite failure
// ends the retries when it has been repeated twice.
//
// After a timeout, the calls get one more attempt if the server responds on another
// connection, because then only their own connection was silent.
func (b *batcher) send(calls []*Call) {
	start, limits := time.Now(), b.server.env.Timeouts
	calls, outcome, unreachable := b.attempt(limits.Call, calls)
	for attempts, repeats := 1, 0; len(calls) > 0 && repeats < 2; attempts++ {
		if attempts >= immediateAttempts {
			time.Sleep(retryPause)
		}
		elapsed, previous := time.Since(start), outcome
		if elapsed > b.server.retryWindow() || attempts == maxAttempts {
			break
		}
		calls, outcome, unreachable = b.attempt(limits.Call-elapsed, calls)
		if outcome == previous && outcome != wire.Unknown && outcome != wire.Stale {
			repeats++
		}
	}
	if wait := limits.Step / 5; wire.IsTimeout(unreachable) && time.Since(start)+wait < limits.Call && b.server.Breaker.serverResponds(wait) {
		calls, _, unreachable = b.attempt(limits.Call-time.Since(start), calls)
	}
	if unreachable != nil {
		b.server.Breaker.RecordFailure(start, unreachable) // before the next batch is taken
	}
	for _, c := range calls {
		async.TrySend(c.done, nil)
	}
}

// attempt sends the calls once and completes those that need no retry. It returns the
// others with their worst outcome, and an error if no call reached the server.
func (b *batcher) attempt(timeout time.Duration, calls []*Call) (retry []*Call, worst wire.Outcome, unreachable error) {
	srv := b.server
	if timeout, err := b.prepare(calls[0].Op, timeout); err != nil {
		srv.CheckFailover(err)
		failAll(calls, wire.UnsentError{Err: err})
	} else {
		srv.exec(b.client, timeout, calls)
	}
	worst, unreachable = wire.Done, calls[0].Err
	for _, c := range calls {
		if c.Outcome.Replied() {
			srv.Breaker.RecordReply()
		}
		if !wire.IsUnreachable(c.Err) {
			unreachable = nil
		}
		if c.needsRetry() {
			retry, worst = append(retry, c), min(worst, c.Outcome)
		} else {
			async.TrySend(c.done, nil) // c belongs to its caller again
		}
	}
	return retry, worst, unreachable
}

// prepare runs the restart check if op needs it, and returns the time that is left
// for the command. A server that has just replied, however slowly, gets at least one
// Timeouts.Step. After the first check it gets the whole timeout, because connections
// must still be opened.
func (b *batcher) prepare(op Op, timeout time.Duration) (time.Duration, error) {
	if op != OpAcquire && op != OpInterrupt {
		return timeout, nil
	}
	start, first := time.Now(), b.server.restarts.checkedAt.Load() == neverChecked
	if err := b.server.CheckRestart(timeout); err != nil || first {
		return timeout, err
	}
	return max(timeout-time.Since(start), min(timeout, b.server.env.Timeouts.Step)), nil
}
