package simulator_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/examples/fakeprovider/simulator"
)

// A payment is one intent at its own provider.
type payment struct {
	provider http.Handler
	intent   string
}

func newPayment(t *testing.T, cfg simulator.Config) payment {
	p := payment{provider: simulator.New(t.Context(), cfg)}
	p.intent = gjson.Get(p.send("POST", "/v1/payment_intents?amount=500", "").Body.String(), "id").Str
	return p
}

func (p payment) send(method, target, key string) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), httptest.NewRequest(method, target, nil)
	r.Header.Set("Idempotency-Key", key)
	p.provider.ServeHTTP(w, r)
	return w
}

func (p payment) confirm(card, key string) int {
	return p.send("POST", "/v1/payment_intents/"+p.intent+"/confirm?return_url=/shop&payment_method="+card, key).Code
}

func (p payment) field(path string) string {
	return gjson.Get(p.send("GET", "/v1/payment_intents/"+p.intent, "").Body.String(), path).Str
}

func (p payment) count(ledger string) int {
	return len(gjson.Parse(p.send("GET", ledger, "").Body.String()).Array())
}

func TestIntentIsChargedAndRefundedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPayment(t, simulator.Config{KeyLifetime: time.Hour})
		refund := func() int { return p.send("POST", "/v1/refunds?payment_intent="+p.intent, "").Code }
		require.Equal(t, 400, refund())

		for _, step := range []struct {
			name      string
			after     time.Duration
			card, key string
			code      int
			status    string
			charges   int
		}{
			{"a bad token", 0, "invalid", "", 400, "requires_payment_method", 0},
			{"an internal error", 0, "error-declined", "a", 500, "requires_payment_method", 0},
			{"the stored error", 0, "error-declined", "a", 500, "requires_payment_method", 0},
			{"a new key", 0, "error-declined", "b", 402, "requires_payment_method", 0},
			{"a challenge", 0, "threeDSecure", "", 200, "requires_action", 0},
			{"a delayed decline", 0, "slow-declined", "", 200, "processing", 0},
			{"a card during the delay", 0, "good", "", 400, "processing", 0},
			{"a delayed charge", time.Minute, "slow", "", 200, "processing", 0},
			{"a card after the charge", time.Minute, "good", "", 400, "succeeded", 1},
		} {
			time.Sleep(step.after)
			require.Equal(t, step.code, p.confirm(step.card, step.key), step.name)
			require.Equal(t, step.status, p.field("status"), step.name)
			require.Equal(t, step.charges, p.count("/charges"), step.name)
		}

		require.Equal(t, 200, refund())
		require.Equal(t, 400, refund())
		require.Equal(t, 1, p.count("/refunds"))
	})
}

func TestAmountHasLimits(t *testing.T) {
	p := newPayment(t, simulator.Config{})
	for amount, code := range map[string]string{"49": "amount_too_small", "50": "", "99999999": "", "100000000": "amount_too_large"} {
		reply := p.send("POST", "/v1/payment_intents?amount="+amount, "")
		require.Equal(t, code, gjson.Get(reply.Body.String(), "error.code").Str, amount)
	}
}

func TestIntentKeepsTheErrorOfItsLastAttempt(t *testing.T) {
	p := newPayment(t, simulator.Config{})
	p.confirm("pm_card_chargeDeclinedIncorrectCvc", "")
	require.Equal(t, "incorrect_cvc", p.field("last_payment_error.code"))

	p.confirm("threeDSecure", "")
	require.Empty(t, p.field("last_payment_error.code"))

	p.send("POST", p.field("next_action.redirect_to_url.url")+"?answer=reject", "")
	require.Equal(t, "payment_intent_authentication_failure", p.field("last_payment_error.code"))
	require.Equal(t, "threeDSecure", p.field("last_payment_error.payment_method.id"))
}

func TestOnlyTheOpenChallengeCanCharge(t *testing.T) {
	p := newPayment(t, simulator.Config{})
	open := func() string {
		p.confirm("threeDSecure", "")
		return p.field("next_action.redirect_to_url.url")
	}

	replaced := open()
	latest := open()
	require.Equal(t, http.StatusGone, p.send("GET", replaced, "").Code)
	require.Equal(t, http.StatusGone, p.send("POST", replaced+"?answer=approve", "").Code)
	require.Zero(t, p.count("/charges"))

	require.Equal(t, "/shop", p.send("POST", latest+"?answer=approve", "").Header().Get("Location"))
	require.Equal(t, http.StatusGone, p.send("POST", latest+"?answer=approve", "").Code)
	require.Equal(t, 1, p.count("/charges"))
}

// The tests of examples/payments check the signature with Stripe's SDK.
func TestFailedWebhookIsRepeated(t *testing.T) {
	var deliveries atomic.Int32
	events := make(chan string, 2)
	receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		events <- string(body)
		if deliveries.Add(1) == 1 {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	}))
	defer receiver.Close()

	next := func() (event string) {
		select {
		case event = <-events:
		case <-time.After(time.Minute):
			t.Fatal("no event has arrived")
		}
		return event
	}

	p := newPayment(t, simulator.Config{WebhookURL: receiver.URL})
	p.confirm("good", "")
	first := next()
	require.Equal(t, p.intent, gjson.Get(first, "data.object.id").Str)
	require.Equal(t, "2024-09-30.acacia", gjson.Get(first, "api_version").Str)
	require.Equal(t, first, next())
}
