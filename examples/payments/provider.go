package main

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/stripe/stripe-go/v85"
)

var errRefundDeclined = errors.New("the refund was declined")

func newProvider(cfg config) *stripe.Client {
	// A call's timeout leaves a dead HTTP/2 connection open, so all later calls would fail too. Pings close it
	// after 45 seconds, in time for the SDK's last attempt. All attempts have the same idempotency key.
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.HTTP2 = &http.HTTP2Config{SendPingTimeout: 30 * time.Second, PingTimeout: 15 * time.Second}

	return stripe.NewClient(cfg.providerKey, stripe.WithBackends(stripe.NewBackendsWithConfig(&stripe.BackendConfig{
		URL:        &cfg.providerURL,
		HTTPClient: &http.Client{Transport: transport, Timeout: 30 * time.Second},
	})))
}

// An attempt is the result of confirming an intent with a card.
type attempt struct {
	intent   *stripe.PaymentIntent // nil if the provider has refused to create it
	ownCard  bool                  // whether the intent's status belongs to this card, and not to that of another request
	rejected *stripe.Error         // the provider's objection to this card or this payment, or nil
}

// declined reports whether the provider has rejected the card itself, which includes an unknown card.
func (a attempt) declined() bool {
	e := a.rejected
	if e == nil {
		return false
	}
	return e.Type == stripe.ErrorTypeCard || e.Code == stripe.ErrorCodeResourceMissing || failedChallenge(e)
}

// charge confirms the intent of an unpaid order with a card. The order gets a new intent only if it has
// none, or if its intent is cancelled. Any other intent can still be charged.
func (s *service) charge(ctx context.Context, o order, card string) (attempt, error) {
	if o.paid {
		return s.readIntent(ctx, o, card)
	}
	if o.intent != "" {
		a, err := s.confirm(ctx, o, card)
		if err != nil || a.declined() || a.intent.Status != stripe.PaymentIntentStatusCanceled {
			return a, err
		}
	}

	// An unconfirmed intent moves no money, so it does no harm if it is never stored.
	created, err := s.provider.V1PaymentIntents.Create(ctx, &stripe.PaymentIntentCreateParams{
		Amount:   &o.cents,
		Currency: stripe.String("eur"),
		Metadata: map[string]string{"order": o.id},
	})
	if rejected := rejection(err); rejected != nil {
		return attempt{rejected: rejected}, nil
	}
	if err != nil {
		return attempt{}, err
	}

	o.intent, err = s.storeIntent(ctx, o, created.ID)
	if err != nil {
		return attempt{}, err
	}
	return s.confirm(ctx, o, card)
}

// confirm lets the SDK choose a new idempotency key for each call. The intent already prevents a second
// charge, and with a fixed key the provider would repeat a stored 500 for a day.
func (s *service) confirm(ctx context.Context, o order, card string) (attempt, error) {
	intent, err := s.provider.V1PaymentIntents.Confirm(ctx, o.intent, &stripe.PaymentIntentConfirmParams{
		PaymentMethod: &card,
		ReturnURL:     stripe.String(s.pageOf(o, card)),
	})

	rejected := rejection(err)
	if err == nil && intent.Status == stripe.PaymentIntentStatusRequiresPaymentMethod { // A decline can also have the status 200.
		rejected = cmp.Or(intent.LastPaymentError, &stripe.Error{Type: stripe.ErrorTypeCard})
		return attempt{intent: intent, rejected: rejected}, nil
	}
	if rejected == nil {
		return attempt{intent: intent, ownCard: true}, err
	}

	// The reason for the rejection can be that an earlier call has paid.
	a, err := s.readIntent(ctx, o, card)
	if err != nil {
		return attempt{}, err
	}
	switch {
	case rejected.Code != stripe.ErrorCodePaymentIntentUnexpectedState:
		// If the reply with a decline was lost, the error of the retry only says that the card was used before.
		a.rejected = cmp.Or(errorOfCard(a.intent, card), rejected)
	case a.intent.Status == stripe.PaymentIntentStatusRequiresAction:
		// A new card normally replaces an abandoned challenge. If it cannot, the order needs a new intent.
		a.intent, err = s.provider.V1PaymentIntents.Cancel(ctx, o.intent, nil)
	}
	return a, err
}

// readIntent recognizes the payer by the ID of the card. Stripe's test mode gives a test card such as
// pm_card_visa a new ID in each call. If the reply to its confirmation is lost, the IDs therefore
// differ, and the payer gets 410 instead of 201.
func (s *service) readIntent(ctx context.Context, o order, card string) (attempt, error) {
	intent, err := s.provider.V1PaymentIntents.Retrieve(ctx, o.intent, nil)
	if err != nil {
		return attempt{}, err
	}
	ownCard := intent.PaymentMethod != nil && intent.PaymentMethod.ID == card
	return attempt{intent: intent, ownCard: ownCard}, nil
}

// errorOfCard returns the error of the intent's last attempt if that attempt used card, and otherwise nil.
func errorOfCard(intent *stripe.PaymentIntent, card string) *stripe.Error {
	last := intent.LastPaymentError
	if last == nil || last.PaymentMethod == nil || last.PaymentMethod.ID != card {
		return nil
	}
	return last
}

// failedChallenge reports whether e, which can be nil, is a failure of 3-D Secure.
func failedChallenge(e *stripe.Error) bool {
	return e != nil && e.Code == stripe.ErrorCodePaymentIntentAuthenticationFailure
}

// pageOf returns the URL of the page that shows an order to the payer with this card.
func (s *service) pageOf(o order, card string) string {
	page := *s.page
	query := page.Query()
	query.Set("order", o.id)
	query.Set("card", card)
	page.RawQuery = query.Encode()
	return page.String()
}

// refundAll can run repeatedly, because the provider refunds the whole amount only once.
func (s *service) refundAll(ctx context.Context, o order) error {
	refund, err := s.provider.V1Refunds.Create(ctx, &stripe.RefundCreateParams{PaymentIntent: &o.intent})
	switch rejected := rejection(err); {
	case rejected != nil && rejected.Code == stripe.ErrorCodeChargeAlreadyRefunded:
		return nil
	case rejected != nil:
		return errRefundDeclined
	case err != nil:
		return err
	case refund.Status == stripe.RefundStatusFailed || refund.Status == stripe.RefundStatusCanceled:
		return errRefundDeclined
	}
	return nil
}

// rejection returns the provider's error if the provider has definitely rejected a call, and otherwise
// nil. The SDK logs each rejection except a declined card.
func rejection(err error) *stripe.Error {
	rejected, ok := errors.AsType[*stripe.Error](err)
	if !ok {
		return nil
	}
	switch rejected.HTTPStatusCode {
	case http.StatusBadRequest, http.StatusPaymentRequired, http.StatusNotFound:
		return rejected
	}
	return nil
}
