package quota

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/reqlock/reqlock/internal/degrade"
	"github.com/reqlock/reqlock/internal/outage"
	"github.com/reqlock/reqlock/internal/reservations"
	"github.com/reqlock/reqlock/internal/stores"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// A Budget enforces the limits of all subjects. Create it with [New] and pass it to
// [middleware.WithQuota], or call [Budget.Reserve] outside HTTP. It is safe for concurrent use.
type Budget struct {
	placement
	subject           keyfuncs.Func
	limits            func(*http.Request) []Limit
	estimate          func(*http.Request, []byte) Estimate // nil for the default
	keepStreamOptions bool                                 // set by WithoutIncludeUsage
	store             reservations.Store
	fallback          *memory // used while the store is unavailable; nil without Redis
}

type placement = stores.Placement

var _ middleware.Budget = (*Budget)(nil)

// TTL is the lifetime of a reservation that is no longer renewed, for example because its process
// died. After that time its [Concurrent] slot is free, and its estimate stays charged.
const TTL = 10 * time.Second

// New returns a Budget that counts in the Redis of locks, together with all processes that use
// the same prefix. If locks is nil, the Budget counts in the memory of this process.
//
// subject returns the owner of the quota, such as a user or a team. limits returns the limits
// that apply to a request; an empty list means unlimited. limits is called concurrently, once
// for each request. If a limit is invalid, the request gets 500.
//
// New panics with an error that lists all invalid arguments.
func New(locks *redislock.Locker, subject keyfuncs.Func, limits func(*http.Request) []Limit, opts ...Option) *Budget {
	b := &Budget{placement: stores.Shared, subject: subject, limits: limits}
	if locks != nil {
		b.store, b.fallback = locks.Reservations(), newMemory()
	} else {
		b.store, b.placement = newMemory(), stores.Local
	}
	var errs []error
	if subject == nil {
		errs = append(errs, errors.New("the subject function is nil"))
	}
	if limits == nil {
		errs = append(errs, errors.New("the limits function is nil"))
	}
	for i, opt := range opts {
		if opt == nil {
			errs = append(errs, fmt.Errorf("option %d of %d is nil", i+1, len(opts)))
			continue
		}
		errs = append(errs, opt(b))
	}
	if err := errors.Join(errs...); err != nil {
		panic(fmt.Errorf("quota: New: %w", err))
	}
	return b
}

// An ask describes a reservation to make.
type ask struct {
	subject string
	limits  []Limit
	tokens  int64
}

// ErrExceeded matches every [ExceededError].
var ErrExceeded = errors.New("quota: a limit is exceeded")

// An ExceededError reports that a reservation would exceed a limit.
type ExceededError struct {
	Limit Limit // the exceeded limit with the longest wait
	Left  int64 // the quota left under that limit

	// RetryAfter is the time until the reservation fits, if nothing else is used meanwhile.
	// It is 0 if the time depends on when running requests end.
	RetryAfter time.Duration

	held      bool // running requests have reserved the missing quota
	standings []reservations.Standing
}

// Never is the RetryAfter of a reservation that is larger than the limit.
const Never = reservations.Never

func (e *ExceededError) Error() string {
	return fmt.Sprintf("%v: %s", ErrExceeded, e.Limit.words())
}

// Is reports whether target is [ErrExceeded].
func (e *ExceededError) Is(target error) bool { return target == ErrExceeded }

// Reserve reserves one request and the given tokens from all limits or from none. subject must
// not be empty. The caller must end the Reservation with Settle or Cancel. For valid arguments,
// the error is an [ExceededError], [lock.ErrUnavailable] or the cause of ctx.
//
// While Redis is unavailable, a [Calendar] limit causes lock.ErrUnavailable. Other limits are
// then counted in this process only.
func (b *Budget) Reserve(ctx context.Context, subject string, limits []Limit, tokens int64) (*Reservation, error) {
	if subject == "" {
		return nil, errors.New("quota: the subject is empty")
	}
	if err := checkLimits(limits); err != nil {
		return nil, err
	}
	if tokens < 0 || tokens > maxN {
		return nil, fmt.Errorf("quota: %d tokens: must be from 0 to %d", tokens, int64(maxN))
	}
	r, _, err := b.reserve(ctx, ask{subject, limits, tokens}, outage.Policy{})
	return r, err
}

var countedLocally = degrade.Problem{
	Feature: degrade.Quota, Cause: "store_unavailable",
	Message: "Redis is unavailable, so each process counts the limits separately: add a calendar limit to reject requests instead",
}

// reserve also returns the usage of each limit.
func (b *Budget) reserve(ctx context.Context, a ask, policy outage.Policy) (*Reservation, []reservations.Standing, error) {
	if ctx.Err() != nil {
		return nil, nil, context.Cause(ctx)
	}
	store := b.store
	asked := reservations.Reservation{ID: rand.Text(), Limits: a.stored(), Tokens: a.tokens, TTL: TTL}
	reply, err := store.Reserve(ctx, a.subject, asked)
	for policy.Wait.Again(ctx, outage.Reserve, err) || err == nil && reply.Denied >= 0 && policy.Wait.AfterContention(ctx) {
		asked.ID = rand.Text() // the store cancels the ID of a call that got no reply
		reply, err = store.Reserve(ctx, a.subject, asked)
	}
	switch {
	case b.fallback == nil:
	case err == nil:
		b.fallback.letGo()
	case policy.RequireRedis, errors.Is(err, reservations.ErrRefused), slices.ContainsFunc(a.limits, Limit.isBudget):
	case ctx.Err() != nil:
		err = context.Cause(ctx)
	case errors.Is(err, lock.ErrUnavailable):
		degrade.From(ctx).ReportInBackground(countedLocally, err) // a guard can reserve on another goroutine
		store = b.fallback
		reply, err = store.Reserve(ctx, a.subject, asked)
	}
	if err == nil {
		err = exceeded(a.limits, reply)
	}
	if err != nil {
		return nil, nil, err
	}
	return newReservation(store, a, asked.ID), reply.Standings, nil
}

func (a ask) stored() []reservations.Limit {
	now := time.Now()
	stored := make([]reservations.Limit, len(a.limits))
	for i, l := range a.limits {
		stored[i] = l.stored(now)
	}
	return stored
}

// look returns an ExceededError if reserve would fail even after running requests have ended.
func (b *Budget) look(ctx context.Context, a ask) error {
	reply, err := b.store.Look(ctx, a.subject, reservations.Reservation{ID: "look", Limits: a.stored(), Tokens: a.tokens, TTL: TTL})
	if err != nil {
		return err
	}
	if reply.Held {
		return nil
	}
	return exceeded(a.limits, reply)
}

func exceeded(limits []Limit, reply reservations.Reply) error {
	if reply.Denied < 0 {
		return nil
	}
	l := limits[reply.Denied]
	e := &ExceededError{l, l.left(reply.Standings[reply.Denied]), reply.Wait, reply.Held, reply.Standings}
	if e.held && e.Limit.isBudget() {
		e.RetryAfter = 0 // not the end of the month
	}
	return e
}
