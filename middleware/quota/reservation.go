package quota

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/reservations"
)

// A Reservation holds a part of a subject's quota. It is renewed until the first call of Settle
// or Cancel. It is safe for concurrent use.
type Reservation struct {
	store reservations.Store
	ask   ask
	id    string
	outer *Reservation // reservation of the same request in an outer guard, or nil

	mu      sync.Mutex
	ended   bool
	spent   int64 // the charge, set when the reservation ends
	renewal *time.Timer
	renewed chan struct{} // closed when the running renewal ends; nil if none is running
}

// ErrEnded reports that a Reservation has already ended.
var ErrEnded = errors.New("quota: the reservation has ended")

// ErrLapsed reports that the store no longer has a Reservation, because Redis lost it or because
// it was not renewed for ten minutes. The estimate stays charged.
var ErrLapsed = fmt.Errorf("%w: it expired", ErrEnded)

func newReservation(store reservations.Store, a ask, id string) *Reservation {
	r := &Reservation{store: store, ask: a, id: id}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.renewal = time.AfterFunc(TTL/3, r.renew)
	return r
}

// Tokens returns the number of reserved tokens.
func (r *Reservation) Tokens() int64 { return r.ask.tokens }

// Settle ends the reservation and charges tokens to the windows in which it was made. tokens can
// exceed the reservation and the limit. A second call returns [ErrEnded].
//
// Settle takes a bounded time and ignores the cancellation of ctx. If it returns
// lock.ErrUnavailable, the charge is retried in the background for a limited time.
func (r *Reservation) Settle(ctx context.Context, tokens int64) error {
	if tokens < 0 || tokens > maxN {
		return fmt.Errorf("quota: Settle: %d tokens: must be from 0 to %d", tokens, int64(maxN))
	}
	for outer := r.outer; outer != nil; outer = outer.outer {
		_ = outer.settle(ctx, tokens) // a failure is repeated and reported in the background
	}
	return r.settle(ctx, tokens)
}

func (r *Reservation) settle(ctx context.Context, tokens int64) error {
	return r.end(tokens, func() error {
		return r.store.Settle(context.WithoutCancel(ctx), r.ask.subject, r.id, tokens)
	})
}

// Cancel is like Settle, but charges neither tokens nor the request.
func (r *Reservation) Cancel(ctx context.Context) error {
	for outer := r.outer; outer != nil; outer = outer.outer {
		_ = outer.cancel(ctx) // as in Settle
	}
	return r.cancel(ctx)
}

func (r *Reservation) cancel(ctx context.Context) error {
	return r.end(0, func() error { return r.store.Cancel(context.WithoutCancel(ctx), r.ask.subject, r.id) })
}

func (r *Reservation) end(tokens int64, tell func() error) error {
	r.mu.Lock()
	if r.ended {
		r.mu.Unlock()
		return ErrEnded
	}
	r.ended, r.spent = true, tokens
	r.renewal.Stop()
	renewed := r.renewed
	r.mu.Unlock()
	if renewed != nil {
		<-renewed
	}
	err := tell()
	if errors.Is(err, reservations.ErrLapsed) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.spent = r.ask.tokens
		return ErrLapsed
	}
	return err
}

func (r *Reservation) hasEnded() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.ended
}

// used returns the charge of a reservation that has ended.
func (r *Reservation) used() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.spent
}

// renew runs on the renewal timer.
func (r *Reservation) renew() {
	r.mu.Lock()
	if r.ended {
		r.mu.Unlock()
		return
	}
	r.renewed = make(chan struct{})
	r.mu.Unlock()

	ctx, cancel := context.WithTimeout(context.Background(), TTL/3)
	defer cancel()
	err := r.store.Renew(ctx, r.ask.subject, r.id, TTL)

	r.mu.Lock()
	defer r.mu.Unlock()
	close(r.renewed)
	r.renewed = nil
	if !r.ended && !errors.Is(err, reservations.ErrLapsed) {
		r.renewal.Reset(TTL / 3)
	}
}
