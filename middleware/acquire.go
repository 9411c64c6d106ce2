package middleware

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/guard"
	"github.com/reqlock/reqlock/internal/guard/outage"
	"github.com/reqlock/reqlock/internal/stores"
	"github.com/reqlock/reqlock/middleware/lock"
)

// lockOptions returns the options with which a newly arrived request acquires its key.
func (req *request) lockOptions() lock.Options {
	g, o := req.guard, req.guard.acquire
	joinsAcross := g.mayJoin(req.r.Context()) && g.sharer.Across()
	if g.grace > 0 || req.stream != nil || joinsAcross {
		o.Work = req.work
		if o.Work == "" {
			o.Work = rand.Text() // a holder with Work receives interrupts immediately
		}
	}
	switch {
	case req.entry.inProgress() && !req.joinable:
		return queueBehind(o, 0) // the earlier attempt probably holds the key; see queuesForClaim
	case !req.entry.inProgress() && g.grace > 0: // a retry that will not run must not interrupt
		o.Wait, o.Interrupt = g.grace, true
	}
	return o
}

// queueBehind returns o for a request that neither joins nor interrupts the holder.
func queueBehind(o lock.Options, wait time.Duration) lock.Options {
	o.Wait, o.Interrupt, o.Except = wait, false, []string{lock.AnyRun}
	return o
}

// acquire takes the key, unless an outer guard holds it, and makes req.ctx the
// context of the lease.
func (req *request) acquire(o lock.Options) (err error) {
	g := req.guard
	env := guard.Env{Problems: &g.problems, Responses: g.responses, Wait: req.outageWait, ByCaller: g.caller != nil}
	env.RequireRedis = g.fallback == nil && stores.KindOf(g.locks) == stores.Redis
	s := &scope{Context: guard.Context{Context: req.ctx, Env: env}, guard: g, key: req.key, shared: req.run != nil}
	req.scope = s
	if req.outer != nil {
		s.Env.RequireRedis = req.outer.Env.RequireRedis
		req.ctx = lock.NewContext(s, req.outer.lease)
		return nil
	}
	started := req.elapsed()
	req.lease, err = req.waitForKey(s, o)
	if errors.Is(err, lock.ErrBusy) && req.queuesForClaim(s) {
		req.lease, err = req.waitForKey(s, queueBehind(o, g.acquire.Wait))
	}
	if base.Is[*lock.SameError](err) && (req.run == nil || !g.sharer.Across()) {
		// An equal request has the key, and this request cannot follow it.
		req.waited, o.Except = true, []string{lock.AnyRun}
		req.lease, err = req.waitForKey(s, o.WaitUntil(req.arrived.Add(started+g.acquire.Wait)))
	}
	if err != nil {
		return err
	}
	req.acquired = req.elapsed()
	g.holds.begin(req.key, req.arrived.Add(req.acquired))
	req.ctx, s.lease = req.lease.Context(), req.lease
	if req.run != nil {
		req.run.Started()
	}
	if req.stream != nil { // A reload must not lose a message that still waits for a slot.
		req.surviveDisconnect()
	}
	onFallback := s.fallback() != nil
	if g.fallback != nil && !onFallback {
		g.fallback.primaryResponded(req.ctx)
	}
	req.observe(req.ctx, lock.Acquired{Key: req.key, Fence: req.lease.Fence(), Wait: req.acquired, Fallback: onFallback})
	return nil
}

// waitForKey acquires the key. It first tries without waiting if a waiting request
// needs extra steps: a quota check, reading the body ahead, or another role header.
func (req *request) waitForKey(ctx context.Context, o lock.Options) (lock.Lease, error) {
	beginWait(req.details)
	defer endWait(req.details)
	g := req.guard
	setsRole := g.sharer != nil && !g.noRole
	triesFirst := o.Wait != 0 && (req.spending != nil || req.needsReadAhead() || setsRole)
	if !triesFirst {
		return req.callLocker(ctx, o, 0)
	}
	deadline, try := time.Now().Add(o.Wait), o
	try.Wait = 0
	if lease, err := req.callLocker(ctx, try, o.Wait); !worthWaiting(err, o.Wait) || base.Is[*lock.SameError](err) {
		return lease, err
	}
	if req.outageWait != nil { // the try may have waited for an outage
		deadline = time.Now().Add(o.Wait)
	}
	if req.spending != nil {
		// An earlier attempt may have used the last of the quota, and its retry costs nothing.
		if err := req.spending.Look(ctx); base.Is[*DeniedError](err) && !req.isRetry(ctx, min(o.Wait, maxClaimLag)) {
			return nil, err
		}
	}
	req.readAhead()
	req.waited = true
	return req.callLocker(ctx, o.WaitUntil(deadline), 0)
}

// maxClaimLag is the time by which a holder's claim can follow its reservation; see startReserve.
const maxClaimLag = 500 * time.Millisecond

// isRetry reports whether an equal request has a record. With an Idempotency-Key, isRetry looks
// again after delay.
func (req *request) isRetry(ctx context.Context, delay time.Duration) bool {
	if req.hasRecord() {
		return true
	}
	return req.entry.keyed() && base.Sleep(ctx, delay) && req.hasRecord()
}

// readAhead reads a small body before the request waits; see needsReadAhead.
func (req *request) readAhead() {
	if req.needsReadAhead() {
		_, _ = req.peekBody(maxReadAhead) // the handler will read the same error
	}
}

// worthWaiting reports whether a try that failed with err can succeed within wait.
func worthWaiting(err error, wait time.Duration) bool {
	if known, ok := base.As[*lock.UnavailableError](err); ok {
		return known.After <= wait
	}
	return errors.Is(err, lock.ErrBusy) || errors.Is(err, lag.ErrOverloaded)
}

// callLocker acquires the key from the Locker and the fallback. nextWait is the Wait of the
// call that will follow if waiting is worthwhile.
func (req *request) callLocker(ctx context.Context, o lock.Options, nextWait time.Duration) (lease lock.Lease, err error) {
	primary := func() (lock.Lease, error) { return req.acquirePrimary(ctx, o, nextWait) }
	if g := req.guard; g.fallback != nil {
		lease, err = g.fallback.acquire(ctx, req.key, o, nextWait, primary)
	} else {
		lease, err = primary()
	}
	if err != nil {
		return nil, err
	}
	if cause := context.Cause(lease.Context()); errors.Is(cause, lock.ErrInterrupted) && ctx.Err() == nil {
		_ = lease.Release(ctx) // a newer request is already waiting
		return nil, cause
	}
	return lease, nil
}

// WithOutageWait lets a request wait for a store that is briefly unavailable, as during a
// fork or a failover. If the Locker or the store of a feature fails before the handler runs,
// the request tries again for up to d in total. After that, it is rejected as [Unavailable] or
// uses [WithFallback]. With the default, 0, that happens after the first failure.
//
// d is added to [WithWait]. If an outage has already lasted longer than d, or 10,000 requests
// of the guard are waiting, new requests do not wait. While a store does not respond, its
// circuit breaker keeps the attempts inside the process.
//
// Leases are not renewed during an outage, so keep d below two thirds of [WithTTL].
func WithOutageWait(d time.Duration) Option {
	var err error
	if d < 0 {
		err = fmt.Errorf("middleware: WithOutageWait: %v: must not be negative", d)
	} else if d > 0 && d < time.Millisecond {
		err = fmt.Errorf("middleware: WithOutageWait: %v is less than a millisecond: is the unit missing?", d)
	}
	return base.Option(err, func(c *config) { c.outageWait = d })
}

// acquirePrimary calls the guard's own Locker, and waits for the end of an outage. For
// nextWait, see callLocker.
func (req *request) acquirePrimary(ctx context.Context, o lock.Options, nextWait time.Duration) (lock.Lease, error) {
	for {
		start := time.Now()
		lease, err := req.guard.locks.Acquire(ctx, req.key, o)
		waited := time.Since(start)
		nextCallWaits := nextWait > 0 && worthWaiting(err, nextWait)
		if req.outageWait == nil || nextCallWaits || !req.outageWait.Again(ctx, outage.Acquire, err) {
			return lease, err
		}
		req.readAhead()
		o.Since = req.arrived
		if errors.Is(err, lock.ErrBusy) { // the request has had its whole wait
			waited = o.Wait
		}
		// The outage wait does not count time in the queue, so WithWait must not start again.
		o.Wait = max(o.Wait-waited, min(o.Wait, outage.Aftermath))
	}
}
