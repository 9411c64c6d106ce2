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

type intent struct {
	id, order  string
	cents      int
	apiVersion string // the version of the SDK that created the intent, which its events also have

	status    intentStatus
	card      card      // empty after a decline
	challenge challenge // the latest challenge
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
	if in.status == requiresAction {
		o["next_action"] = object{"type": "redirect_to_url", "redirect_to_url": object{"url": in.challenge.url}}
	}
	return o
}

func (in *intent) ledgerEntry() url.Values {
	return url.Values{"order": {in.order}, "intent": {in.id}, "cents": {strconv.Itoa(in.cents)}, "card": {string(in.card)}}
}

func unknownIntent() response {
	return failure(http.StatusNotFound, "invalid_request_error", "resource_missing")
}

func (p *provider) createIntent(r *http.Request) response {
	cents, err := strconv.Atoi(r.Form.Get("amount"))
	if err != nil || cents <= 0 {
		return badRequest("parameter_invalid_integer")
	}
	in := &intent{
		id:         "pi_" + rand.Text(),
		order:      r.Form.Get("metadata[order]"),
		cents:      cents,
		apiVersion: r.Header.Get("Stripe-Version"),
		status:     requiresPaymentMethod,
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
	in, c := p.intents[r.PathValue("id")], card(r.Form.Get("payment_method"))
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
	if c.is("threeDSecure") {
		p.openChallenge(in, r)
	} else {
		p.askBank(in)
	}
	if in.card == "" {
		return failure(http.StatusPaymentRequired, "card_error", "card_declined")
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
		p.decline(in)
		return
	}
	in.status = succeeded
	p.ledger[charges] = append(p.ledger[charges], in.ledgerEntry())
	p.publish(in, "payment_intent.succeeded", in.object())
}

func (p *provider) decline(in *intent) {
	in.card = ""
	in.status = requiresPaymentMethod
	in.declines++
	if in.declines == maxDeclines {
		in.status = canceled
	}
	p.publish(in, "payment_intent.payment_failed", in.object())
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
	p.publish(in, "charge.refunded", object{"object": "charge", "payment_intent": in.id, "refunded": true})
	return response{http.StatusOK, object{"id": "re_" + rand.Text(), "object": "refund", "status": "succeeded"}}
}
