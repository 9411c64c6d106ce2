package main

import (
	"log/slog"
	"net/http"

	"github.com/gin-gonic/gin"
	"github.com/stripe/stripe-go/v85"
)

// verify logs its error, because the sender gets only a 401. The SDK also rejects a correctly signed
// event if the webhook endpoint has an incompatible API version.
func (s *service) verify(r *http.Request, body []byte) error {
	_, err := stripe.ConstructEvent(body, r.Header.Get("Stripe-Signature"), s.webhookSecret)
	if err != nil {
		slog.Warn("webhook rejected", "err", err)
	}
	return err
}

// receive holds the lock of the event, not that of the order. Events can arrive in any order.
func (s *service) receive(c *gin.Context) {
	var event stripe.Event
	if err := c.ShouldBindJSON(&event); err != nil || event.Data == nil {
		c.JSON(http.StatusBadRequest, gin.H{"error": "the event has no data"})
		return
	}
	switch {
	case event.Type == stripe.EventTypePaymentIntentSucceeded:
		s.commit(c, http.StatusOK, gin.H{}, markPaid, event.GetObjectValue("id"))
	case event.Type == stripe.EventTypeChargeRefunded && event.GetObjectValue("refunded") == "true": // not a partial refund
		s.commit(c, http.StatusOK, gin.H{}, markRefunded, event.GetObjectValue("payment_intent"))
	default:
		s.commit(c, http.StatusOK, gin.H{}, noChange, "")
	}
}
