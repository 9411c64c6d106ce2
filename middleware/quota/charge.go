package quota

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/reqlock/reqlock/internal/guard"
	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/modelapi"
	"github.com/reqlock/reqlock/middleware"
)

// A Call is a model call that has ended, as the function of [WithCharge] receives it. If a response lists
// the usage of several models, as Anthropic's iterations do, each model has its own Call.
type Call struct {
	Model      string // the requested model
	AnsweredBy string // the model that the response names, or ""
	Usage      Usage  // the reported tokens, or an estimate if the response has not reported them
	Cost       Micros // the cost at the prices of WithPrices, rounded up

	// Estimated reports that a part of Usage was not reported, so Cost can differ from the
	// provider's bill. That is the case if a call is stopped or breaks, for example.
	Estimated bool

	// The tokens in Usage that providers price separately. A count is 0 unless the response reports it.
	CacheWrite1h int64 // tokens of Usage.CacheWrite that are cached for one hour
	AudioInput   int64 // audio tokens of the input
	AudioOutput  int64 // audio tokens of Usage.Output
	ImageOutput  int64 // image tokens of Usage.Output

	Searches int64 // web searches that the provider has run

	_ struct{} // requires field names, so that Call can grow
}

var (
	compressed = degrade.Problem{
		Feature: degrade.Quota, Cause: "compressed",
		Message: "the handler's response is compressed, so its tokens cannot be counted: " +
			"compress outside the guard, or call Reservation.Settle in the handler",
	}
	unknownFormat = degrade.Problem{
		Feature: degrade.Quota, Cause: "unknown_format",
		Message: "the response belongs to no supported model API, so its charge is only an estimate: " +
			"use quota.WithTransport, call Reservation.Settle in the handler, or return no token limit for the route",
	}
	noUsage = degrade.Problem{
		Feature: degrade.Quota, Cause: "no_usage",
		Message: "the response does not report its whole usage, so its charge is an estimate that misses what the handler has added to the prompt: " +
			"use quota.WithTransport",
	}
	countedTwice = degrade.Problem{
		Feature: degrade.Quota, Cause: "added_and_relayed",
		Message: "the handler called Reservation.Add and its response is charged too, so one call can be charged twice: " +
			"use quota.WithTransport, or add every call and then call Reservation.Settle with 0 tokens",
	}
	noModel = degrade.Problem{
		Feature: degrade.Quota, Cause: "no_model",
		Message: "a request without a model used tokens, which have no price: use Reservation.Add, or name the model with quota.WithModel",
	}
	noPrice = degrade.Problem{
		Feature: degrade.Quota, Cause: "no_price",
		Message: "a response used another model that has no price, so the price of the requested model applies: add it to quota.WithPrices",
	}
	chargeFailed = degrade.Problem{
		Feature: degrade.Quota, Cause: "charge_failed",
		Message: "the function of quota.WithCharge failed, so the prices of quota.WithPrices apply: correct the function",
	}
)

// reporter returns the Reporter of the guard that has made r, or the Budget's own.
func (r *Reservation) reporter() *degrade.Reporter {
	if problems := guard.From(r.ctx).Problems; problems != nil {
		return problems
	}
	return &r.budget.problems
}

// price returns the bill for a call that has ended. It sets c.Cost from p.
func (r *Reservation) price(ctx context.Context, c Call, p Price) bill {
	b := bill{}.plus(c.Usage, p)
	if r.budget.charge != nil {
		c.Cost = Micros(b.cost())
		if cost, err := r.budget.callCharge(ctx, c); err != nil {
			r.reporter().ReportInBackground(chargeFailed, err)
		} else {
			b = bill{tokens: b.tokens, micros: clamp(int64(cost))}
		}
	}
	if c.Estimated {
		return b.asEstimate()
	}
	return b
}

// callCharge calls the function of WithCharge.
func (b *Budget) callCharge(ctx context.Context, c Call) (cost Micros, err error) {
	defer func() {
		if p := recover(); p != nil { // A panic on a background goroutine would end the process.
			err = fmt.Errorf("panic: %v", p)
		}
	}()
	cost = b.charge(context.WithoutCancel(ctx), c)
	if cost < 0 {
		return 0, fmt.Errorf("it returned %v for the model %q", cost, c.Model)
	}
	return cost, nil
}

// callFor returns the Call and the price for one model's share of a response.
func (r *Reservation) callFor(share modelapi.Share, answeredBy string) (Call, Price) {
	d := share.Details
	c := Call{
		Model: r.plan.model, AnsweredBy: cmp.Or(share.Model, answeredBy), Usage: Usage(share.Usage),
		CacheWrite1h: d[modelapi.CacheWrite1h], AudioInput: d[modelapi.AudioInput], AudioOutput: d[modelapi.AudioOutput],
		ImageOutput: d[modelapi.ImageOutput], Searches: d[modelapi.Searches],
	}
	if share.Model == "" {
		return c, r.plan.price
	}
	own, err := r.budget.priceOf(share.Model)
	if err == nil {
		return c, own
	}
	if r.plan.limitsCost() {
		r.reporter().ReportInBackground(noPrice, err)
	}
	return c, r.plan.price
}

// chargeResponse sets the charge for the response that the client has received, and reports a
// charge that can be wrong. cause is the argument of Settle.
func (s *spending) chargeResponse(response modelapi.Result, cause error) {
	r, ctx := s.reserved, s.served.Context()
	ended, counted := r.state()
	o := outcome{request: s.request, response: response, prompt: s.prompt}
	o.finished = cause == nil && (response.Complete || (response.Done && !response.Failed))
	guessed := o.finished && response.Known && !response.HasUsage() && !response.Pending
	s.charge = bill{}
	switch {
	case ended:
	case s.budget.transport:
		reads := s.served.Method == http.MethodGet || s.served.Method == http.MethodHead
		generated := (!reads && !modelapi.IsFree(s.served)) || s.tap.Format().Framing == modelapi.Events
		if !counted && generated && cause == nil && response.Status < http.StatusMultipleChoices {
			guard.Report(ctx, noCall, nil)
		}
	case response.Stored(s.served), counted && (guessed || !response.Known):
	case modelapi.CountsTokens(s.served) && !response.Known && (response.IsCount || !response.HasAnswer):
	case modelapi.PollsOperation(s.served) && !response.Known && (response.IsOperation || !response.HasAnswer):
	default:
		s.charge = s.billFor(o, cause)
		switch {
		case counted:
			guard.Report(ctx, countedTwice, nil)
		case response.Known, !response.HasAnswer, response.Failed && !response.HasOutput():
			if response.Known || s.charge.tokens > 0 {
				r.warnIfFarOff(o, noUsage)
			}
		case s.tap.Format().Compressed:
			guard.Report(ctx, compressed, nil)
		case r.Tokens() > 0 || s.charge.tokens > 0: // Other requests, such as a GET of the history, are free.
			guard.Report(ctx, unknownFormat, nil)
		}
	}
}

// billFor returns the bill for a response that the handler has not counted itself.
func (s *spending) billFor(o outcome, cause error) bill {
	response := o.response
	failed := errors.Is(cause, middleware.ErrFailed)
	rejected := response.Status >= http.StatusBadRequest && !response.HasAnswer
	used := Usage{Input: s.prompt}
	switch {
	case response.Pending, response.Known, response.HasOutput() && !rejected:
		return s.reserved.priceOutcome(s.served.Context(), o)
	case cause != nil && !failed && !errors.Is(cause, middleware.ErrNotShared): // cancelled or panicked
	case failed, rejected:
		return bill{}
	case response.Failed && s.isModel: // the response began with an error
	default:
		used.Output = s.plan.estimate.Output
	}
	return s.reserved.priceUsage(s.served.Context(), used)
}
