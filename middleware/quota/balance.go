package quota

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/reqlock/reqlock/internal/reservations"
)

// A Balance is the state of an account under one limit. The amounts are requests, tokens or [Micros].
type Balance struct {
	Used  int64         // including running reservations; can exceed the limit
	Left  int64         // never negative
	Reset time.Duration // time until Used is zero if nothing else is used; 0 for [Concurrent]
}

// Balance returns the balance of a under l, and spends nothing. The unit and the window of l
// select the counter. While Redis is unavailable, the error is lock.ErrUnavailable.
func (b *Budget) Balance(ctx context.Context, a Account, l Limit) (Balance, error) {
	if err := cmp.Or(b.checkAccount(a, l), context.Cause(ctx)); err != nil {
		return Balance{}, err
	}
	closed := l.stored(time.Now())
	closed.N = 0 // a rejection reports the usage without the request
	reply, err := b.store.In(namespace(a, l)).Look(ctx, a.Subject, reservations.Reservation{ID: "look", Limits: []reservations.Limit{closed}, TTL: TTL})
	if err != nil {
		return Balance{}, err
	}
	s := reply.Standings[0]
	return Balance{Used: s.Spent, Left: l.left(s), Reset: s.Reset}, nil
}

// Adjust adds delta to the usage of a in the current window of l. Other limits and accounts do
// not change. A negative delta is a refund. The usage does not fall below the running
// reservations, so raise the limit to grant more than it allows. l must not be [Concurrent].
//
// One call takes effect at most once. After lock.ErrUnavailable or a cancellation the outcome is
// unknown, so read the balance before you call Adjust again.
func (b *Budget) Adjust(ctx context.Context, a Account, l Limit, delta int64) error {
	if delta < -maxN || delta > maxN {
		return fmt.Errorf("quota: Adjust by %d: must be from %d to %d", delta, int64(-maxN), int64(maxN))
	}
	return b.adjust(ctx, a, l, delta)
}

// Reset is like [Budget.Adjust], but removes all usage except the running reservations.
func (b *Budget) Reset(ctx context.Context, a Account, l Limit) error {
	return b.adjust(ctx, a, l, -reservations.Everything)
}

func (b *Budget) adjust(ctx context.Context, a Account, l Limit, delta int64) error {
	if err := cmp.Or(b.checkAccount(a, l), context.Cause(ctx)); err != nil {
		return err
	}
	if l.kind == reservations.Slots {
		return errors.New("quota: a Concurrent limit counts running requests, and cannot be adjusted or reset")
	}
	return b.store.In(namespace(a, l)).Adjust(ctx, a.Subject, l.stored(time.Now()), delta)
}
