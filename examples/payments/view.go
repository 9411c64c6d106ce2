package main

import "github.com/stripe/stripe-go/v85"

type state string

const (
	stateUnpaid     state = "unpaid"
	stateChallenge  state = "challenge"  // The bank waits for the payer. Another card can be used instead.
	stateProcessing state = "processing" // The payer waits for the bank.
	statePaid       state = "paid"
	stateRefunded   state = "refunded"
)

// A view is the JSON form of an order.
type view struct {
	Cents    int64  `json:"cents"`
	Paid     bool   `json:"paid"` // also true after a refund
	State    state  `json:"state"`
	Redirect string `json:"redirect,omitempty"` // the bank's page for 3-D Secure
	Reason   string `json:"reason,omitempty"`   // why the last payment has failed
	Untried  bool   `json:"untried,omitempty"`  // whether ?stored=1 has found no intent, so that no newer state exists
}

// viewOf combines an order with its intent, which can be nil.
func viewOf(o order, intent *stripe.PaymentIntent) view {
	if intent == nil {
		intent = &stripe.PaymentIntent{}
	}

	v := view{Cents: o.cents, State: stateUnpaid}
	v.Paid = o.paid || o.refunded || intent.Status == stripe.PaymentIntentStatusSucceeded

	switch {
	case o.refunded:
		v.State = stateRefunded
	case v.Paid:
		v.State = statePaid
	case intent.Status == stripe.PaymentIntentStatusProcessing:
		v.State = stateProcessing
	case intent.Status == stripe.PaymentIntentStatusRequiresAction:
		v.State = stateChallenge
		if next := intent.NextAction; next != nil && next.RedirectToURL != nil {
			v.Redirect = next.RedirectToURL.URL
		}
	}
	return v
}

// reasonOf returns a text for the payer. It is empty if e is nil, or if its message is only for developers.
func reasonOf(e *stripe.Error) string {
	switch {
	case e == nil:
		return ""
	case e.Type == stripe.ErrorTypeCard, e.Code == stripe.ErrorCodeAmountTooSmall, e.Code == stripe.ErrorCodeAmountTooLarge:
		return e.Msg
	case failedChallenge(e):
		return "3-D Secure has failed. Please try again, or use another card."
	}
	return ""
}
