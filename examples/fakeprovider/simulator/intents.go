package simulator

import (
	"crypto/rand"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

const (
	maxDeclines    = 10
	processingTime = 3 * time.Second

	// These are the limits for euros: https://docs.stripe.com/currencies#minimum-and-maximum-charge-amounts.
	minCents = 50
	maxCents = 99_999_999
)

type intentStatus string

const (
	requiresPaymentMethod intentStatus = "requires_payment_method"
	requiresAction        intentStatus = "requires_action"
	processing            intentStatus = "processing"
	succeeded             intentStatus = "succeeded"
	canceled              intentStatus = "canceled"
)

// A card is the ID of a PaymentMethod. The package comment lists the words that it can contain.
type card string

func (c card) is(word string) bool {
	return strings.Contains(strings.ToLower(string(c)), strings.ToLower(word))
}

func (c card) declineReason() apiError {
	if c.is("incorrectCvc") {
		return incorrectCVC
	}
	return cardDeclined
}

type intent struct {
	id, order string
	cents     int

	status    intentStatus
	card      card      // empty after a decline
	challenge challenge // the latest challenge
	lastError *apiError // nil unless the latest attempt has failed
	declines  int
	hasFailed bool // whether a call has got 500
	refunded  bool
}

func (in *intent) waitsForPayer() bool {
	return in.status == requiresPaymentMethod || in.status == requiresAction
}

func (in *intent) object() object {
	o := object{"id": in.id, "object": "payment_intent", "amount": in.cents, "status": in.status, "metadata": object{"order": in.order}}
	if in.card != "" {
		o["payment_method"] = in.card
	}
	if in.lastError != nil {
		o["last_payment_error"] = *in.lastError
	}
	if in.status == requiresAction {
		o["next_action"] = object{"type": "redirect_to_url", "redirect_to_url": object{"url": in.challenge.url}}
	}
	return o
}

func (in *intent) ledgerEntry() url.Values {
	return url.Values{"order": {in.order}, "intent": {in.id}, "cents": {strconv.Itoa(in.cents)}, "card": {string(in.card)}}
}

func unknownIntent() response {
	return failure(http.StatusNotFound, invalidRequest, "resource_missing")
}

func (p *provider) createIntent(r *http.Request) response {
	cents, err := strconv.Atoi(r.Form.Get("amount"))
	switch {
	case err != nil || cents <= 0:
		return badRequest("parameter_invalid_integer")
	case cents < minCents:
		return amountTooSmall.response(http.StatusBadRequest)
	case cents > maxCents:
		return amountTooLarge.response(http.StatusBadRequest)
	}
	in := &intent{
		id:     "pi_" + rand.Text(),
		order:  r.Form.Get("metadata[order]"),
		cents:  cents,
		status: requiresPaymentMethod,
	}
	p.intents[in.id] = in
	return response{http.StatusOK, in.object()}
}

func (p *provider) showIntent(w http.ResponseWriter, r *http.Request) {
	result := unknownIntent()
	p.mu.Lock()
	if in := p.intents[r.PathValue("id")]; in != nil {
		result = response{http.StatusOK, in.object()}
	}
	p.mu.Unlock()
	result.send(w)
}

func (p *provider) confirmIntent(r *http.Request) response {
	in := p.intents[r.PathValue("id")]
	c := card(r.Form.Get("payment_method"))
	switch {
	case in == nil:
		return unknownIntent()
	case !in.waitsForPayer():
		return badRequest("payment_intent_unexpected_state")
	case c == "" || r.Form.Get("return_url") == "":
		return badRequest("parameter_missing")
	case c.is("invalid"):
		return badRequest("resource_missing")
	case c.is("error") && !in.hasFailed:
		in.hasFailed = true
		return failure(http.StatusInternalServerError, "api_error", "")
	}

	delete(p.challenges, in.challenge.id)
	in.card = c
	in.lastError = nil
	if c.is("threeDSecure") {
		p.openChallenge(in, r)
	} else {
		p.askBank(in)
	}

	if in.lastError != nil {
		return in.lastError.response(http.StatusPaymentRequired)
	}
	return response{http.StatusOK, in.object()}
}

// askBank settles the intent, immediately or after processingTime. The caller must hold p.mu.
func (p *provider) askBank(in *intent) {
	if !in.card.is("slow") {
		p.settle(in)
		return
	}
	in.status = processing
	time.AfterFunc(processingTime, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.settle(in)
	})
}

func (p *provider) settle(in *intent) {
	if in.card.is("declined") {
		p.decline(in, in.card.declineReason())
		return
	}
	in.status = succeeded
	p.ledger[charges] = append(p.ledger[charges], in.ledgerEntry())
	p.publish("payment_intent.succeeded", in.object())
}

func (p *provider) decline(in *intent, reason apiError) {
	reason.PaymentMethod = object{"id": in.card, "object": "payment_method"}
	in.lastError = &reason
	in.card = ""
	in.status = requiresPaymentMethod
	in.declines++
	if in.declines == maxDeclines {
		in.status = canceled
	}
	p.publish("payment_intent.payment_failed", in.object())
}

func (p *provider) cancelIntent(r *http.Request) response {
	in := p.intents[r.PathValue("id")]
	switch {
	case in == nil:
		return unknownIntent()
	case !in.waitsForPayer():
		return badRequest("payment_intent_unexpected_state")
	}
	delete(p.challenges, in.challenge.id)
	in.status = canceled
	in.lastError = nil
	return response{http.StatusOK, in.object()}
}

func (p *provider) refundIntent(r *http.Request) response {
	in := p.intents[r.Form.Get("payment_intent")]
	switch {
	case in == nil:
		return unknownIntent()
	case in.status != succeeded:
		return badRequest("payment_intent_unexpected_state")
	case in.card.is("disputed"):
		return badRequest("charge_disputed")
	case in.refunded:
		return badRequest("charge_already_refunded")
	}
	in.refunded = true
	p.ledger[refunds] = append(p.ledger[refunds], in.ledgerEntry())
	p.publish("charge.refunded", object{"object": "charge", "payment_intent": in.id, "refunded": true})
	return response{http.StatusOK, object{"id": "re_" + rand.Text(), "object": "refund", "status": "succeeded"}}
}
