package middleware

import (
	"context"
	"errors"

	"github.com/reqlock/reqlock/middleware/lock"
)

// supervise starts the limits of a request that has finished waiting: WithMaxHold, and the watch
// for a stalled client.
func (req *request) supervise() {
	if req.guard.maxHold > 0 {
		req.limit = req.guard.limitHold(req.ctx, req.holder().lease)
		req.ctx = req.limit.ctx
		if req.outer == nil {
			req.scope.lease = req.limit
		}
	}

	req.watchStalls()

	if req.run != nil {
		req.unwatchRun = context.AfterFunc(req.ctx, req.run.Stopped)
	}
}

// A limitedLease is a lease whose context also ends after WithMaxHold.
type limitedLease struct {
	lock.Lease
	ctx      context.Context
	cancel   context.CancelFunc
	report   func()        // sends Overran if it is due; runs exactly once
	disarm   func() bool   // prevents ctx from calling report
	reported chan struct{} // closed when report has returned
	panicked any           // panic of the observer inside report
}

// limitHold wraps lease so that its context ends after WithMaxHold. The observer then gets
// [lock.Overran].
func (g *Guard) limitHold(parent context.Context, lease lock.Lease) *limitedLease {
	ctx, cancel := context.WithTimeoutCause(parent, g.maxHold, lock.ErrMaxHold)
	l := &limitedLease{Lease: lease, cancel: cancel, reported: make(chan struct{})}
	l.ctx = lock.NewContext(ctx, l)

	l.report = func() {
		defer close(l.reported)
		defer func() { l.panicked = recover() }() // a panic on the timer's goroutine would end the process
		// If an outer guard's limit expired first, that guard reports it.
		if errors.Is(context.Cause(ctx), lock.ErrMaxHold) && !errors.Is(context.Cause(parent), lock.ErrMaxHold) {
			g.observer(context.WithoutCancel(l.ctx), lock.Overran{Key: lease.Key(), Fence: lease.Fence(), Hold: g.maxHold})
		}
	}
	l.disarm = context.AfterFunc(ctx, l.report)
	return l
}

func (l *limitedLease) Context() context.Context { return l.ctx }

// awaitReport waits until a due Overran event has been sent. None is sent afterwards.
func (l *limitedLease) awaitReport() {
	if l.disarm() {
		l.report()
	}
	<-l.reported
}

// end cancels the context, and continues the observer's panic on the request's goroutine.
func (l *limitedLease) end() {
	l.cancel()
	if l.panicked != nil {
		panic(l.panicked)
	}
}
