package simulator

import "net/http"

// An apiError is the error object of https://docs.stripe.com/api/errors. Stripe writes the message of a
// card_error for the payer, and the other messages for developers.
type apiError struct {
	Type          string `json:"type"`
	Code          string `json:"code"`
	Message       string `json:"message,omitempty"`
	Param         string `json:"param,omitempty"`
	PaymentMethod object `json:"payment_method,omitempty"` // the card of a failed attempt
}

const (
	cardError      = "card_error"
	invalidRequest = "invalid_request_error"
)

// The codes are those of https://docs.stripe.com/error-codes.
var (
	amountTooSmall = apiError{Type: invalidRequest, Code: "amount_too_small", Param: "amount", Message: "Amount must be at least €0.50 eur"}
	amountTooLarge = apiError{Type: invalidRequest, Code: "amount_too_large", Param: "amount", Message: "Amount must be no more than €999,999.99"}
	cardDeclined   = apiError{Type: cardError, Code: "card_declined", Message: "Your card was declined."}
	incorrectCVC   = apiError{Type: cardError, Code: "incorrect_cvc", Message: "Your card's security code is incorrect."}

	// A failed challenge is not a card_error.
	authenticationFailed = apiError{
		Type:    invalidRequest,
		Code:    "payment_intent_authentication_failure",
		Message: "The provided PaymentMethod has failed authentication. You can provide payment_method_data or a new PaymentMethod.",
	}
)

func (e apiError) response(status int) response {
	return response{status, object{"error": e}}
}

func failure(status int, kind, code string) response {
	return apiError{Type: kind, Code: code}.response(status)
}

func badRequest(code string) response {
	return failure(http.StatusBadRequest, invalidRequest, code)
}
