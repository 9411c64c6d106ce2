package quota

import (
	"context"
	"net/http"
	"slices"

	"github.com/reqlock/reqlock/internal/ginctx"
	"github.com/reqlock/reqlock/internal/modelapi"
	"github.com/reqlock/reqlock/internal/outage"
	"github.com/reqlock/reqlock/internal/reservations"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A spending tracks one request from its estimate to its charge.
type spending struct {
	budget   *Budget
	ask      ask
	prompt   int64     // estimated input tokens
	late     *lateBody // nil if the estimate is complete before the handler runs
	request  modelapi.Request
	isModel  bool // the request belongs to a known model API
	reserved *Reservation
	stands   []reservations.Standing
	begun    bool
	served   *http.Request // the handler's request; nil if tokens are not limited
	tap      *modelapi.Tap // nil if tokens are not limited
	ended    bool          // EndResponse has run
	charge   int64         // tokens to charge, set by EndResponse
}

// Plan implements [middleware.Budget].
func (b *Budget) Plan(r *http.Request, body func() ([]byte, error)) (middleware.Spending, error) {
	limits := b.limits(r)
	if len(limits) == 0 {
		return nil, nil
	}
	if err := checkLimits(limits); err != nil {
		return nil, err
	}
	subject, err := b.subject(r)
	switch {
	case err != nil:
		return nil, err
	case subject == "":
		return nil, &keyfuncs.Error{Source: "subject", Err: keyfuncs.ErrMissing}
	}
	s := &spending{budget: b, ask: ask{subject: subject, limits: limits}}
	if !s.limitsTokens() {
		return s, nil
	}
	if err := s.estimate(r, body); err != nil {
		return nil, err
	}
	return s, nil
}

// Look implements [middleware.Spending].
func (s *spending) Look(ctx context.Context) error {
	return s.denied(s.budget.look(ctx, s.ask))
}

// Reserve implements [middleware.Spending].
func (s *spending) Reserve(ctx context.Context) (event lock.Reserved, err error) {
	s.reserved, s.stands, err = s.budget.reserve(ctx, s.ask, outage.From(ctx))
	return lock.Reserved{Subject: s.ask.subject, Tokens: s.ask.tokens}, s.denied(err)
}

// Begin implements [middleware.Spending].
func (s *spending) Begin(w http.ResponseWriter, r *http.Request) (http.ResponseWriter, *http.Request) {
	s.begun = true
	s.reserved.outer, _ = From(r.Context())
	setHeaders(w.Header(), s.ask.limits, s.stands)
	r = r.WithContext(context.WithValue(r.Context(), reservationKey{}, s.reserved))
	if !s.limitsTokens() {
		return w, r
	}
	if s.late != nil {
		s.late.ReadCloser, r.Body = r.Body, s.late
	}
	r, changed := s.askForUsage(r)
	mode := modelapi.ReadAll
	if changed {
		mode = modelapi.HideUsage
	}
	s.served, s.tap = r, modelapi.TapFrom(r.Context())
	return s.tap.Wrap(w, mode), r
}

func (s *spending) limitsTokens() bool {
	return slices.ContainsFunc(s.ask.limits, func(l Limit) bool { return l.kind == reservations.Tokens })
}

type reservationKey struct{}

// From returns the reservation of a guarded request. ctx is the handler's context, or gin's
// Context. The handler can settle the reservation with its own token
// count, or cancel it if the request used nothing. Both also apply to the Budgets of outer guards.
func From(ctx context.Context) (*Reservation, bool) {
	r, ok := ginctx.Value(ctx, reservationKey{}).(*Reservation)
	return r, ok
}

// Waive makes Settle cancel the reservation. The guard calls it if an inner guard has responded
// without running the handler.
func (s *spending) Waive() { s.begun = false }

// EndResponse writes what the tap has held back, and computes the charge. The guard calls it
// before it settles on another goroutine. Only the first call has an effect.
func (s *spending) EndResponse(cause error) {
	if s.tap != nil && !s.ended {
		s.prompt += s.late.extraTokens()
		s.ended, s.charge = true, s.prompt // applies if an outer writer panics during End
		response := s.tap.End()
		s.charge = s.cost(response, cause)
		if s.begun {
			s.reportUncounted(response)
		}
	}
}

// Settle implements [middleware.Spending].
func (s *spending) Settle(ctx context.Context, cause error) (event lock.Settled) {
	defer func() {
		var err error
		if s.begun {
			err = s.reserved.settle(ctx, s.charge)
		} else {
			err = s.reserved.cancel(ctx)
		}
		if err == ErrEnded {
			err = nil // the handler has settled it
		}
		event = lock.Settled{Subject: s.ask.subject, Reserved: s.ask.tokens, Tokens: s.reserved.used(), Err: err}
	}()
	s.EndResponse(cause)
	return event
}
