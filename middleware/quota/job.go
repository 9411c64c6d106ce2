package quota

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/reqlock/reqlock/internal/guard"
)

// A Job describes work outside an HTTP request. If [Transport] charges its calls, it needs only
// Limits; see [NewContext].
type Job struct {
	Limits   map[Account][]Limit // the accounts to charge, each with its limits
	Model    string              // the argument for the function of [WithPrices]
	Estimate Estimate
}

// ReserveJob reserves one request and the estimate from all limits of the job, or from none. The
// caller must end the Reservation with Settle or Cancel. For valid arguments, the error is an
// [ExceededError], [ErrUnknownModel], [lock.ErrUnavailable] or the cause of ctx.
//
// Defer [Reservation.Cancel], because the process renews the Reservation until it ends. Cancel keeps
// the charges of the calls that were made. If the job has made no call, Cancel refunds its request,
// so call [Reservation.Settle] with 0 tokens after a success. Do not fail the job if Settle fails,
// because the job's retry would repeat its work.
//
// ReserveJob takes no lock, so a job that starts twice is charged twice; see
// [github.com/reqlock/reqlock/middleware/once].
//
// While Redis is unavailable, a [Calendar] limit causes lock.ErrUnavailable. Without one, the
// limits are counted in this process only.
func (b *Budget) ReserveJob(ctx context.Context, job Job) (*Reservation, error) {
	accounts := slices.SortedFunc(maps.Keys(job.Limits), func(x, y Account) int {
		return cmp.Or(indexOf(b.scopes, x.Scope)-indexOf(b.scopes, y.Scope), cmp.Compare(x.Subject, y.Subject))
	})
	p := &plan{budget: b}
	for _, a := range accounts {
		if err := b.checkAccount(a, job.Limits[a]...); err != nil {
			return nil, err
		}
		p.add(a, job.Limits[a])
	}
	return b.reserveForModel(ctx, p, job.Model, job.Estimate)
}

// Reserve is like [Budget.ReserveJob] for one subject and no model. It uses the scope with the
// empty name, or else the first scope.
func (b *Budget) Reserve(ctx context.Context, subject string, limits []Limit, tokens int64) (*Reservation, error) {
	a := Account{b.scopes[max(indexOf(b.scopes, ""), 0)].Name, subject}
	if err := cmp.Or(b.checkAccount(a, limits...), checkTokens(tokens)); err != nil {
		return nil, err
	}
	p := &plan{budget: b}
	p.add(a, limits)
	return b.reserveForModel(ctx, p, "", Estimate{Completion: tokens})
}

// reserveForModel adds the price of model and the estimate to p, and reserves p for a job.
func (b *Budget) reserveForModel(ctx context.Context, p *plan, model string, e Estimate) (_ *Reservation, err error) {
	if err := checkTokens(e.Prompt, max(e.Completion, 0)); err != nil {
		return nil, err
	}

	p.model = model
	p.price, err = b.priceOf(model)
	switch {
	case err == nil:
		p.exemptFreeModel()
	case errors.Is(err, ErrUnknownModel) && model == "" && e == Estimate{}: // its calls name their models
		p.setRule(needsRoom)
	case p.limitsCost():
		return nil, err
	}
	p.setEstimate(e)

	r, err := b.reserve(ctx, p, guard.Env{})
	if err == nil {
		r.isJob = true
		r.ctx = context.WithoutCancel(ctx)
	}
	return r, err
}
