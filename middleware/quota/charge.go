package quota

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/reqlock/reqlock/internal/guard"
	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/modelapi"
	"github.com/reqlock/reqlock/middleware"
)

// A Call is a finished model call, as the function of [WithCharge] receives it. If a response lists
// the usage of several models, as Anthropic's iterations do, each model has its own Call.
type Call struct {
	Model      string // the requested model
	AnsweredBy string // the model that the response names, or ""
	Usage      Usage  // the reported tokens, or an estimate if the response has not reported them
	Cost       Micros // the cost at the prices of WithPrices, rounded up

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
		Message: "the response reports no usage, so its charge is an estimate that misses what the handler has added to the prompt: " +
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

// price returns the bill for a finished call. It sets c.Cost from p.
func (r *Reservation) price(ctx context.Context, c Call, p Price) (b bill) {
	b = bill{}.plus(c.Usage, p)
	if r.budget.charge == nil {
		return b
	}
	defer func() {
		if p := recover(); p != nil { // A panic on a background goroutine would end the process.
			r.reporter().ReportInBackground(chargeFailed, fmt.Errorf("panic: %v", p))
		}
	}()
	c.Cost = Micros(b.cost())
	cost := r.budget.charge(context.WithoutCancel(ctx), c)
	if cost < 0 {
		r.reporter().ReportInBackground(chargeFailed, fmt.Errorf("it returned %v for the model %q", cost, c.Model))
		return b
	}
	return bill{tokens: b.tokens, micros: clamp(int64(cost))}
}

// priceUsage returns the bill for tokens of the requested model that no response has reported.
func (r *Reservation) priceUsage(ctx context.Context, u Usage) bill {
	if u.total() == 0 {
		return bill{}
	}
	return r.price(ctx, Call{Model: r.plan.model, Usage: u}, r.plan.price)
}

// priceResponse returns the bill for the tokens in a response. prompt is the estimated input.
func (r *Reservation) priceResponse(ctx context.Context, response modelapi.Result, prompt int64) (total bill) {
	if response.Pending && response.Usage(prompt).Total() < r.plan.estimate.total() {
		return r.priceUsage(ctx, r.plan.estimate)
	}
	for _, share := range response.Shares(prompt, r.plan.model) {
		d, price := share.Details, r.plan.price
		c := Call{
			Model: r.plan.model, AnsweredBy: response.Model, Usage: Usage(share.Usage),
			CacheWrite1h: d[modelapi.CacheWrite1h], AudioInput: d[modelapi.AudioInput], AudioOutput: d[modelapi.AudioOutput],
			ImageOutput: d[modelapi.ImageOutput], Searches: d[modelapi.Searches],
		}
		if share.Model != "" {
			c.AnsweredBy = share.Model
			if own, err := r.budget.priceOf(share.Model); err == nil {
				price = own
			} else if r.plan.limitsCost() {
				r.reporter().ReportInBackground(noPrice, err)
			}
		}
		if c.Usage.total() > 0 || c.Searches > 0 {
			total = total.add(r.price(ctx, c, price))
		}
	}
	return total
}

// chargeResponse sets the charge for the response that the client has received, and reports a
// charge that can be wrong. cause is the argument of Settle.
func (s *spending) chargeResponse(response modelapi.Result, cause error) {
	r, ctx := s.reserved, s.served.Context()
	ended, counted := r.state()
	endedNormally := cause == nil && (response.Complete || response.Done && !response.Failed)
	guessed := endedNormally && response.Known && !response.HasUsage() && !response.Pending
	s.charge = bill{}
	switch {
	case ended:
	case s.budget.transport:
		reads := s.served.Method == http.MethodGet || s.served.Method == http.MethodHead
		generated := !reads && !modelapi.IsFree(s.served) || s.tap.Format().Framing == modelapi.Events
		if !counted && generated && cause == nil && response.Status < http.StatusMultipleChoices {
			guard.Report(ctx, noCall, nil)
		}
	case response.Stored(s.served), counted && (guessed || !response.Known):
	case modelapi.CountsTokens(s.served) && !response.Known && (response.IsCount || !response.HasAnswer):
	default:
		s.charge = s.billFor(response, cause)
		switch {
		case counted:
			guard.Report(ctx, countedTwice, nil)
		case guessed:
			guard.Report(ctx, noUsage, nil)
		case response.Known, !response.HasAnswer, response.Failed && !response.HasOutput():
		case s.tap.Format().Compressed:
			guard.Report(ctx, compressed, nil)
		case r.Tokens() > 0 || s.charge.tokens > 0: // Other requests, such as a GET of the history, are free.
			guard.Report(ctx, unknownFormat, nil)
		}
	}
}

// billFor returns the bill for a response that the handler has not counted itself.
func (s *spending) billFor(response modelapi.Result, cause error) bill {
	failed := errors.Is(cause, middleware.ErrFailed)
	rejected := response.Status >= http.StatusBadRequest && !response.HasAnswer
	used := Usage{Input: s.prompt}
	switch {
	case response.Pending, response.Known, response.HasOutput() && !rejected:
		return s.reserved.priceResponse(s.served.Context(), response, s.prompt)
	case cause != nil && !failed && !errors.Is(cause, middleware.ErrNotShared): // cancelled or panicked
	case failed, rejected:
		return bill{}
	case response.Failed && s.isModel: // the response began with an error
	default:
		used.Output = s.plan.estimate.Output
	}
	return s.reserved.priceUsage(s.served.Context(), used)
}
