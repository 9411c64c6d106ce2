package middleware

// This file decides what a disconnect does to a handler. A request takes these steps:
//
//	planDisconnect   decides whether the default or an option applies
//	delayDisconnect  derives the context, which a disconnect still cancels immediately
//	beginDetach      holds a disconnect back from now on, under an option
//	holdDisconnect   does the same under the default
//
// A detach.Delay does the work. Only a leader leaves that to its Run, which counts the clients.

import (
	"context"
	"net/http"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/durations"
	"github.com/reqlock/reqlock/internal/response/detach"
	"github.com/reqlock/reqlock/internal/response/respwriter"
	"github.com/reqlock/reqlock/internal/stores/optional"
	"github.com/reqlock/reqlock/middleware/lock"
)

// WithDetach lets a handler that has started continue for up to limit after its client has
// disconnected. On a double click, a browser drops its first request. That must not cancel a handler
// between its charge and its save, or the second request charges again.
//
// Without the option, a handler continues until it streams, and for at most a minute. Its writes can
// fail meanwhile. A stream begins with a flush, with gin's c.Stream, or with a write after the first
// 64 KiB of a body that is not JSON. If httplock gets the writer of gin or negroni, the guard notices
// a stream only with [WithMaxHold]. It notices none after gin's HandleContext, unless the target has a
// guard too. This default does not apply to GET and HEAD, under [lock.Open], or behind unknown middleware
// that starts a goroutine. With an Idempotency-Key or [WithResume], that feature's own limit applies instead.
//
// The default also ends if the client is gone while the handler has been waiting for more than a second
// for a call with pace.Queued, or in a slots.Pool's Acquire. Abandoned calls could otherwise fill that
// queue for good. Pass a limit if your handler charges before such a wait.
//
// Abandoned handlers still load your database. If clients retry while it is slow, and each attempt
// repeats its write, the database may not recover. If they retry many times, that can happen even
// if the handler checks for finished work. [WithSlots] with a wait below the clients' timeout prevents
// both. Against repeated writes, preset.DoubleClick also helps. So does a limit of 0, if the write is
// safe to cut and clients retry only a few times.
//
// With a limit of 0, a disconnect cancels the handler's context immediately, as without a guard. Pass 0
// for a long poll, and wherever a disconnect must stop slow work that does not stream.
//
// With any other limit, the handler keeps its context and its key until that limit, even if it streams.
// Its writes succeed, and are discarded, so middleware that rolls back after a failed write commits.
//
// A disconnect that breaks the upload always cancels the handler when it reads the body. If the guard
// notices a disconnect before the handler starts, the handler usually does not run. For senders that do
// not wait for the response, apply [context.WithoutCancel] in outer middleware. Inside the guard,
// WithoutCancel would hide a lost lease.
//
// A call that ends at the limit can return an error that does not match [context.Canceled], as
// net/http's client does. To detect the cancellation, check ctx.Err() and not the call's error.
//
// Put the option on the outermost guard. An inner guard's wait for its key then also continues after
// a disconnect. Omit the option on an endless stream.
//
// A crash, a lost lease, an interrupt and [WithMaxHold] can still stop a handler between two steps.
// So can an outer timeout while the client is connected. A payment therefore also needs a
// transaction, or the provider's idempotency key.
//
// If middleware inside gin, echo or Beego runs the guard on a second goroutine, no option or preset lets the
// handler continue, and the guard warns. The router could otherwise send the response to another user.
// gin-contrib/timeout is exempt from version 1.2.1 on. See
// https://github.com/reqlock/reqlock/blob/main/docs/reference/middleware.md#timeout-middleware.
//
// With this option or a preset, the context's Deadline does not show an outer timeout. After such a
// timeout, the context's Err is [context.Canceled], and [context.Cause] returns the timeout.
//
// If [WithReplay], WithResume or an inner guard has its own limit, the longest limit applies. It
// starts at the disconnect, even if followers of an inner guard still read the response. Inside
// a preset other than DoubleClick, the preset's limit applies. If a guard with another key wraps a
// preset and lacks this option, it cannot stop the handler after a disconnect, even if it loses its
// lease. See
// https://github.com/reqlock/reqlock/blob/main/docs/reference/presets.md#which-withdetach-applies.
//
// If outer middleware cancels the request's context without a cause, or a write to the client fails,
// that counts as a disconnect.
func WithDetach(limit time.Duration) Option {
	return base.Option(checkDuration("WithDetach", limit), func(c *config) {
		c.detach = durations.Clamp(limit)
		c.customDetach = true
	})
}

// planDisconnect sets req.delaysByDefault. Nested guards share the default Delay of
// the outermost guard that locks, because a handler must notice the loss of that guard's lease.
func (req *request) planDisconnect() {
	if ctx := req.r.Context(); lockedByOuter(ctx) {
		respwriter.PassDisconnect(ctx) // A request that leaves while it waits for this guard must not run.
	} else {
		req.delaysByDefault = req.needsDefaultDelay()
	}

	// Unknown middleware can return at the disconnect. Its router then reuses its state for another user.
	outlivesClient := req.delaysByDefault || req.requestedDetach() > 0 || req.joinable // A leader continues for its followers.
	req.delaysByDefault = req.delaysByDefault && !req.loan.Unknown
	if outlivesClient && req.loan.InRouter {
		req.joinable = false
		req.guard.problems.Report(req.r.Context(), unsafeGoroutine, nil)
	}
}

// handlerWriter returns the protected writer if the guard makes the handler write late, or writes for it.
// Any other handler gets w, as without a guard.
func (req *request) handlerWriter(w http.ResponseWriter) http.ResponseWriter {
	writesLate := req.delaysByDefault || req.requestedDetach() > 0
	guardWrites := req.entry != nil || req.stream != nil || req.guard.budget != nil
	if writesLate || guardWrites {
		return req.client
	}
	return w
}

// needsDefaultDelay reports whether a disconnect could stop a write halfway, and no option decides about that.
func (req *request) needsDefaultDelay() bool {
	onlyReads := req.r.Method == http.MethodGet || req.r.Method == http.MethodHead
	if onlyReads || req.guard.locks == lock.Open {
		return false
	}

	return !req.hasOwnLimit() && req.r.Context().Done() != nil
}

// hasOwnLimit reports whether an option says for how long the handler continues, even with 0.
func (req *request) hasOwnLimit() bool {
	return req.guard.customDetach || req.entry.keyed() || req.stream != nil || req.detachLimit() > 0
}

// detachLimit returns the time for which the options let the handler continue without clients.
func (req *request) detachLimit() time.Duration {
	if req.loan.InRouter {
		return 0
	}
	return req.requestedDetach()
}

// requestedDetach is like detachLimit, but ignores the router.
func (req *request) requestedDetach() time.Duration {
	limit := req.guard.detach
	if req.entry != nil {
		limit = max(limit, req.entry.detach)
	}
	if req.stream != nil {
		limit = max(limit, req.guard.resumer.Detach())
	}
	return limit
}

// delayDisconnect returns the context in which the request executes, and sets req.delay if it needs one.
func (req *request) delayDisconnect(ctx context.Context) context.Context {
	if req.run != nil {
		if delayer, ok := req.run.(respwriter.Delayer); ok && req.delaysByDefault {
			return context.WithValue(ctx, respwriter.DelayerKey{}, delayer)
		}
		return ctx
	}

	switch limit := req.detachLimit(); {
	case req.delaysByDefault:
		req.delay = detach.NewDefault(ctx)
	case limit > 0 && req.outer == nil: // Under an outer lease, the handler must notice the loss of that lease.
		req.delay = detach.NewDetached(ctx, limit, req.client)
	default:
		return ctx
	}
	return req.delay.Context
}

// beginDetach lets the handler continue without its client from now on, for up to detachLimit.
func (req *request) beginDetach() {
	limit := req.detachLimit()
	req.scope.detached = limit > 0
	extendOuterDetach(req.ctx, limit, nil)

	if req.run != nil {
		req.run.Recorded()
	} else if req.delay != nil && limit > 0 {
		req.delay.Hold()
	}
}

// holdDisconnect starts the default delay of this guard or of an outer one, directly before the handler.
func (req *request) holdDisconnect() {
	detachesItself := req.outer == nil && req.scope.detached // Its limit must start at the disconnect.
	stopsImmediately := req.hasOwnLimit() && req.detachLimit() == 0
	if detachesItself || stopsImmediately {
		return
	}

	if delayer, ok := req.ctx.Value(respwriter.DelayerKey{}).(respwriter.Delayer); ok {
		delayer.Hold()
	}
}

// detachHandler applies WithDetach to a handler that is about to start. It returns a denial if the
// request has already been cancelled.
func (req *request) detachHandler() error {
	if req.guard.detach == 0 {
		return nil
	}
	if disconnectCancelsOuter(req.r.Context()) {
		req.guard.problems.Report(req.ctx, innerDetach, nil)
	}

	if req.stream == nil { // acquire has done it for a stream
		req.beginDetach()
	}
	if req.ctx.Err() != nil {
		return denyCancelled(req.ctx)
	}

	if req.ctx.Value(detach.OwnerKey{}) == nil {
		req.ctx = context.WithValue(req.ctx, detach.OwnerKey{}, req.timerOwner())
	}
	req.detachedWriter, req.w = detach.NewWriter(req.ctx, req.w)
	return nil
}

// extendOuterDetach makes the longest limit apply to nested guards. Only the outermost guard with
// WithDetach notices a disconnect, so the inner guards extend its timer.
func extendOuterDetach(ctx context.Context, limit time.Duration, lastRead func() time.Time) {
	if outer, ok := ctx.Value(detach.OwnerKey{}).(optional.DetachExtender); ok {
		outer.ExtendDetach(limit, lastRead)
	}
}

// timerOwner returns the request's Delay or Run, or nil if its timer cannot be extended.
func (req *request) timerOwner() optional.DetachExtender {
	if req.delay != nil {
		return req.delay
	}
	run, _ := req.run.(optional.DetachExtender)
	return run
}

// hidWriteError reports whether WithDetach has discarded a part of the response.
func (req *request) hidWriteError() bool {
	return req.detachedWriter != nil && req.detachedWriter.Unsent()
}

// lockedByOuter reports whether ctx comes from a guard that excludes other requests.
func lockedByOuter(ctx context.Context) bool {
	return findScope(ctx, func(s *scope) bool { return s.guard.locks != lock.Open }) != nil
}
