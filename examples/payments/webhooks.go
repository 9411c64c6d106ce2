package main

import (
	"log/slog"
	"net/http"

	"github.com/gin-gonic/gin"
	"github.com/stripe/stripe-go/v85"
)

// verify logs its error, because the sender gets only a 401. It does not call stripe.ConstructEvent,
// which rejects every event of an endpoint that has another API version than the SDK.
func (s *service) verify(r *http.Request, body []byte) error {
	err := stripe.ValidatePayload(body, r.Header.Get("Stripe-Signature"), s.webhookSecret)
	if err != nil {
		slog.Warn("webhook rejected", "err", err)
	}
	return err
}

// An event has only the fields that are the same in all API versions.
type event struct {
	Type stripe.EventType
	Data struct{ Object map[string]any }
}

// receive holds the lock of the event, not that of the order. Events can arrive in any order.
func (s *service) receive(c *gin.Context) {
	var e event
	if err := c.ShouldBindJSON(&e); err != nil {
		c.JSON(http.StatusBadRequest, gin.H{"error": "the event is not JSON in Stripe's format"})
		return
	}
	if e.Data.Object == nil {
		c.JSON(http.StatusBadRequest, gin.H{"error": "the event has no data"})
		return
	}

	id, _ := e.Data.Object["id"].(string)
	intentOfCharge, _ := e.Data.Object["payment_intent"].(string)
	switch {
	case e.Type == stripe.EventTypePaymentIntentSucceeded:
		s.commit(c, http.StatusOK, gin.H{}, markPaid, id)
	case e.Type == stripe.EventTypeChargeRefunded && e.Data.Object["refunded"] == true: // not a partial refund
		s.commit(c, http.StatusOK, gin.H{}, markRefunded, intentOfCharge)
	default:
		s.commit(c, http.StatusOK, gin.H{}, noChange, "")
	}
}
