package middleware

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/guard/outage"
	"github.com/reqlock/reqlock/internal/request/reqbody"
	"github.com/reqlock/reqlock/internal/stores/slotpool"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/slots"
)

// WithSlots makes a request wait for a slot of p before its handler runs. tenant names the user
// or customer of the request, and follows the rules of a key function. If the queue is full or
// the pool's wait ends, the request is rejected as [NoCapacity].
//
// A waiting request holds its key, so [Guard.Stop] and [WithInterrupt] end the wait. Except after
// an outage, it has no claim and no reservation yet, and [WithMaxHold] starts with the grant. Joined,
// replayed and resumed requests need no slot. Nested guards with the same pool take one slot together.
// With [WithResume], a request keeps waiting after a disconnect, and [Guard.Resume] waits for it.
// On HTTP/1, a disconnect does not end the wait either if the request has Expect, a chunked body or a
// body above 1 MiB, because net/http detects a disconnect only after the body has been read.
//
// [WithTTL] also applies to the slot, and if guards in one process share a pool, the longest TTL
// applies. If the slot cannot be renewed, the handler's context is cancelled with [lock.ErrLost].
// If the pool's store is unavailable, the request is rejected as [Unavailable], after
// [WithOutageWait]. With [WithFallback], each process instead uses a pool of the same size in its
// own memory. A request that waits for the store of its records or quotas releases its slot, and
// then queues again.
//
// A guard has one pool. To use several pools, nest guards in the same order on every route.
func WithSlots(p *slots.Pool, tenant keyfuncs.Func) Option {
	return func(c *config) error {
		if err := errors.Join(required("WithSlots: the Pool", p), required("WithSlots: the tenant function", tenant)); err != nil {
			return err
		}

		pool, wait := slotpool.Open(p)
		switch {
		case pool == nil:
			return errors.New("middleware: WithSlots: the Pool must come from slots.New")
		case c.slots != nil && c.slots != pool:
			return errors.New("middleware: WithSlots: a guard has only one pool: use a nested guard for each further pool")
		}

		c.slots = pool
		c.slotWait = wait
		c.tenant = tenant
		return nil
	}
}

var slotsCountedLocally = degrade.Problem{
	Feature: degrade.Slots, Cause: "store_unavailable",
	Message: "each process uses its own slots during an outage, so N pods allow N times the Size: use WithOutageWait for short outages",
}

// maxIdleSlot is how long a request keeps its slot while it waits for its claim and reservation.
// An outage of one user's store must not block the pool for other users.
const maxIdleSlot = 500 * time.Millisecond

// A slotNeed is the state of a request that needs a slot.
type slotNeed struct {
	request slotpool.Request
	ticket  *slotpool.Ticket // nil until granted
	idle    *time.Timer      // releases the ticket after maxIdleSlot

	lookedUp  bool // whether decideSlotFirst has read the record
	claimable bool // result of that read
}

// planSlot sets req.slot if the request needs a slot.
func (req *request) planSlot() error {
	g := req.guard
	if g.slots == nil || req.slot != nil || g.slotHeldByOuter(req.r.Context()) {
		return nil
	}

	defer req.buffers.DropCopies()
	tenant, err := req.derive("tenant", g.tenant)
	if err != nil {
		return err
	}
	req.slot = &slotNeed{request: slotpool.Request{Tenant: tenant, Wait: g.slotWait}}

	// Reading the body later would let a slow upload hold the key.
	if readingRevealsDisconnect(req.r) {
		_, _ = req.peekBody(reqbody.SmallBody) // the handler will read the same error
	}
	return nil
}

// takeSlot waits for a slot if the request will probably run. Otherwise the claim and the
// reservation come first: they can answer or reject the request, or wait for an outage.
func (req *request) takeSlot() error {
	need := req.slot
	if need == nil {
		return nil
	}

	req.ctx, need.request.Lost = context.WithCancelCause(req.ctx) // the end of the lease also cancels it
	if !req.decideSlotFirst() {
		return nil
	}

	if req.spending != nil && !req.entry.inProgress() {
		err := req.spending.Look(req.ctx)
		if base.Is[*DeniedError](err) {
			return err
		}
		if errors.Is(err, lock.ErrUnavailable) {
			return nil
		}
	}

	if err := req.waitForSlot(); err != nil {
		return err
	}
	need.idle = time.AfterFunc(maxIdleSlot, need.ticket.Release)
	return nil
}

// confirmSlot waits for a slot if takeSlot has taken none, or if that slot was idle for too long.
func (req *request) confirmSlot() error {
	need := req.slot
	if need == nil {
		return nil
	}
	if need.idle != nil {
		stillHeld := need.idle.Stop()
		if stillHeld {
			return nil
		}
	}
	return req.waitForSlot()
}

// decideSlotFirst decides whether the request waits for a slot before its claim. The request does so
// if the record store responds, and no equal request has finished since lookUp. Only the first call
// reads the record from that store.
func (req *request) decideSlotFirst() bool {
	need := req.slot
	if need == nil {
		return false
	}
	if req.entry == nil || req.guard.locks == lock.Open || req.holder().fallback() != nil {
		return true // claimRecord does not read the record either
	}

	if !need.lookedUp {
		err := req.findRecord()
		need.lookedUp = true
		need.claimable = errors.Is(err, ErrNoRecord) || errors.Is(err, ErrInProgress)
	}
	return need.claimable
}

// waitForSlot sets the ticket, or returns the denial.
func (req *request) waitForSlot() (err error) {
	g := req.guard
	ctx := req.ctx
	holder := req.holder()
	need := req.slot
	started := time.Now()

	r := &need.request
	r.TTL = holder.guard.acquire.WithDefaults().TTL
	need.ticket, err = req.outageWait.Retry(ctx, outage.Slot, func() (*slotpool.Ticket, error) {
		attempt := time.Now()
		ticket, err := g.slots.Acquire(ctx, *r)
		// A later attempt keeps the queue position, and gets the rest of the wait.
		r.Since = cmp.Or(r.Since, started)
		r.Wait -= time.Since(attempt)
		return ticket, err
	})

	hasFallback := g.fallback != nil || holder.guard.fallback != nil
	mayCountLocally := hasFallback && g.slots.Fallback != nil
	if lag.IsOutage(err) && ctx.Err() == nil && mayCountLocally {
		g.problems.Report(ctx, slotsCountedLocally, err)
		need.ticket, err = g.slots.Fallback.Acquire(ctx, *r)
	}

	req.scope.holdsSlot.Store(err == nil)
	req.observe(ctx, lock.SlotWaited{Key: req.key, Pool: g.slots.Stats.Name, Wait: time.Since(started), Err: err})

	switch {
	case err == nil:
		return nil
	case errors.Is(err, slots.ErrNoCapacity), context.Cause(ctx) == context.DeadlineExceeded:
		return &DeniedError{newDenial(NoCapacity, g.slots.RetryAfter(), err)}
	case ctx.Err() != nil:
		return denyCancelled(ctx)
	}
	return deny(Unavailable, "the capacity service is unavailable", err)
}

// releaseSlot undoes takeSlot. Further calls do nothing.
func (req *request) releaseSlot() {
	if req.slot != nil && req.slot.ticket != nil {
		req.scope.holdsSlot.Store(false)
		req.slot.ticket.Release()
	}
}
