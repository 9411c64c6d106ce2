// Package simulator is a payment provider for demos and tests. It checks no API key, and keeps all
// data in memory until the process ends, so serve it only on loopback.
//
// These routes imitate the part of Stripe's API that examples/payments uses:
//
//	POST /v1/payment_intents               creates an unconfirmed PaymentIntent of 0.50 to 999,999.99 euros
//	GET  /v1/payment_intents/{id}          reads it
//	POST /v1/payment_intents/{id}/confirm  tries a card; the tenth decline cancels the intent
//	POST /v1/payment_intents/{id}/cancel   cancels it, unless it is processing or has ended
//	POST /v1/refunds                       refunds the whole amount, once
//
// A card is good unless its name contains one of these words, in upper or lower case:
//
//	invalid       the card does not exist, and the call gets 400
//	error         the intent's first call with such a card gets 500, and charges nothing
//	threeDSecure  the payer must approve the payment on a challenge page
//	slow          the intent is "processing" for three seconds
//	declined      the bank declines the card, also after a challenge or a delay
//	incorrectCvc  a declined card gets the code incorrect_cvc instead of card_declined
//	disputed      the charge succeeds, but cannot be refunded
//
// After a decline or a failed challenge, the intent has a last_payment_error until the next attempt.
// Events have the API version of the account, whatever version the caller uses.
//
// These routes imitate a provider without intents:
//
//	POST /charges   charges any card except "declined", which gets 402
//	POST /refunds   refunds a charged order, as often as it is asked; another order gets 402
//
// These routes show the ledger of both providers:
//
//	GET /charges    lists the charges whose parameters match the query, such as ?order=42
//	GET /refunds    lists the refunds in the same way
//
// An Idempotency-Key follows the rules of https://docs.stripe.com/api/idempotent_requests. It
// returns its first result, also a decline or a 500. It gets 409 while the first call is running,
// and 400 with other parameters.
package simulator

import (
	"context"
	"encoding/json"
	"log"
	"net/http"
	"net/url"
	"sync"
	"time"
)

// Config configures [New].
type Config struct {
	// Delay is the duration of a charge or a refund.
	Delay time.Duration

	// KeyLifetime is the time after which an Idempotency-Key counts as new.
	KeyLifetime time.Duration

	// WebhookURL receives the events of intents, signed with WebhookSecret. If it is empty, no events are sent.
	WebhookURL, WebhookSecret string
}

// New returns a provider with an empty ledger. It delivers webhooks until ctx is cancelled.
// It writes each call to the standard logger.
func New(ctx context.Context, cfg Config) http.Handler {
	p := &provider{
		cfg:        cfg,
		deliver:    func(event []byte) { deliver(ctx, cfg, event) },
		calls:      map[string]*call{},
		ledger:     map[string][]url.Values{},
		intents:    map[string]*intent{},
		challenges: map[string]*intent{},
	}

	mux := http.NewServeMux()
	mux.Handle("POST /v1/payment_intents", p.idempotent(0, p.createIntent))
	mux.HandleFunc("GET /v1/payment_intents/{id}", p.showIntent)
	mux.Handle("POST /v1/payment_intents/{id}/confirm", p.idempotent(cfg.Delay, p.confirmIntent))
	mux.Handle("POST /v1/payment_intents/{id}/cancel", p.idempotent(0, p.cancelIntent))
	mux.Handle("POST /v1/refunds", p.idempotent(cfg.Delay, p.refundIntent))
	mux.HandleFunc("GET /challenges/{id}", p.showChallenge)
	mux.HandleFunc("POST /challenges/{id}", p.answerChallenge)
	for _, path := range []string{charges, refunds} {
		mux.Handle("POST "+path, requireOrder(p.idempotent(cfg.Delay, p.addEntry)))
		mux.HandleFunc("GET "+path, p.listEntries)
	}
	return mux
}

type provider struct {
	cfg     Config
	deliver func(event []byte)

	mu         sync.Mutex
	calls      map[string]*call        // by Idempotency-Key
	ledger     map[string][]url.Values // parameters of the charges and the refunds
	intents    map[string]*intent      // by ID
	challenges map[string]*intent      // by the ID of the open challenge
}

type object = map[string]any

type response struct {
	status int
	body   any // nil for an empty body
}

func (r response) send(w http.ResponseWriter) {
	if r.body == nil {
		w.WriteHeader(r.status)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(r.status)
	_ = json.NewEncoder(w).Encode(r.body) // The caller may have disconnected.
}

type call struct {
	request string // path and parameters
	started time.Time
	result  response // response to a repeated call
}

// idempotent runs operation once for each Idempotency-Key, after delay and with p.mu held. The operation
// runs even if the caller disconnects.
func (p *provider) idempotent(delay time.Duration, operation func(*http.Request) response) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if err := r.ParseForm(); err != nil {
			badRequest("parameter_unknown").send(w)
			return
		}
		request := r.URL.EscapedPath() + "?" + r.Form.Encode()
		first, result := p.begin(r.Header.Get("Idempotency-Key"), request)
		log.Print("POST ", request)
		if first != nil {
			time.Sleep(delay)
			p.mu.Lock()
			result = operation(r)
			first.result = result
			p.mu.Unlock()
		}
		result.send(w)
	}
}

// begin returns a new call. If the key is known, it returns nil and the response.
func (p *provider) begin(key, request string) (first *call, result response) {
	p.mu.Lock()
	defer p.mu.Unlock()
	known := p.calls[key]
	switch {
	case key == "" || known == nil || time.Since(known.started) >= p.cfg.KeyLifetime:
		p.calls[key] = &call{request, time.Now(), failure(http.StatusConflict, "idempotency_error", "idempotency_key_in_use")}
		return p.calls[key], response{}
	case known.request != request:
		return nil, failure(http.StatusBadRequest, "idempotency_error", "")
	}
	return nil, known.result
}
