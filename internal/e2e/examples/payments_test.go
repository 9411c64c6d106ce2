package examples_test

import (
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"net/http"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/replay"
)

// begin sends Ann's form with the card "first" and the Idempotency-Key "first" to the first pod.
// It returns when that pod calls path at the provider. end waits for the status of the response.
func (s *paymentService) begin(t *testing.T, route string, path *regexp.Regexp) (call providerCalls, end func() int) {
	t.Helper()
	status := make(chan int, 1)
	call = s.hold(t, 1, path, func() {
		go func() {
			defer close(status)
			a := sitetest.Post(http.DefaultClient, "http://"+s.pods[0].addr+"/orders/"+route, sitetest.Body("card=first"),
				sitetest.Set("Authorization", "Bearer ann-token"), sitetest.Set("Idempotency-Key", "first"),
				sitetest.Set("Content-Type", "application/x-www-form-urlencoded"))
			if a.Err == nil {
				status <- a.StatusCode
			}
		}()
	})
	return call, func() int { return <-status }
}

// loseReply is like begin. The provider moves the money, but the pod gets no reply.
func (s *paymentService) loseReply(t *testing.T, route string) {
	t.Helper()
	call, end := s.begin(t, route, movesMoney)
	call.deliver().loseReply()
	require.Equal(t, http.StatusServiceUnavailable, end())
}

// openChallenge pays with a card that needs 3-D Secure. approve returns the last status that the payer then gets.
func (s *paymentService) openChallenge(t *testing.T, order string) (approve func() int) {
	t.Helper()
	bank := gjson.Get(bodyOf(t, s.pods[0].post(t, order+"/pay", "challenge", "threeDSecure")), "redirect").Str
	return func() int {
		a := sitetest.Post(http.DefaultClient, bank+"?answer=approve")
		require.NoError(t, a.Err)
		return a.StatusCode
	}
}

func TestPaymentRoutes(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	pgtest.Exec(t, s.db, "INSERT INTO orders (id, cents, paid) VALUES ('cash', 100, true)")

	for _, route := range []string{"GET /orders/42", "POST /orders/42/pay", "POST /orders/42/refund"} {
		assert.Equal(t, http.StatusUnauthorized, s.pods[0].send(t, "eve", route, "").StatusCode, route)
	}
	for _, order := range []string{"43", "%00", "%ff"} {
		assert.Equal(t, http.StatusNotFound, s.pods[0].send(t, "ann", "GET /orders/"+order, "").StatusCode, order)
	}

	for i, step := range []struct {
		route, idempotencyKey, card string
		status                      int
		body, replayed              string
		state                       string // state of order 42 afterwards
	}{
		{"42/pay", "a", "", 400, "the card is missing", "", "unpaid"},
		{"43/pay", "a", "good", 404, "unknown order", "", "unpaid"},
		{"cash/pay", "a", "good", 410, "already paid", "", "unpaid"},
		{"42/pay", "b", "declined", 402, "the card was declined", "", "unpaid"},
		{"42/pay", "b", "declined", 402, "the card was declined", "true", "unpaid"},
		{"42/pay", "c", "threeDSecure", 202, `"paid":false`, "", "challenge"},
		{"42/pay", "c", "threeDSecure", 202, "/challenges/", "true", "challenge"},
		{"42/refund", "d", "", 409, "not paid", "", "challenge"},
		{"42/pay", "e", "good", 201, `"paid":true`, "", "paid"},
		{"42/pay", "e", "good", 201, `"paid":true`, "true", "paid"},
		{"42/pay", "f", "good", 410, "already paid", "", "paid"},
		{"42/refund", "d", "", 202, "refunded", "", "refunded"},
		{"42/refund", "d", "", 202, "refunded", "true", "refunded"},
	} {
		p := s.pods[i%2]
		resp := p.post(t, step.route, step.idempotencyKey, step.card)
		assert.Equal(t, step.status, resp.StatusCode, step)
		assert.Contains(t, bodyOf(t, resp), step.body, step)
		assert.Equal(t, step.replayed, resp.Header.Get(replay.ReplayedHeader), step)

		shown := bodyOf(t, p.send(t, "bob", "GET /orders/42", ""))
		assert.Equal(t, step.state, gjson.Get(shown, "state").Str, step)
		assert.NotContains(t, shown, "/challenges/", step)
	}

	for _, p := range s.pods {
		p.shutDown(t)
	}
	s.provider.WaitFor("POST /v1/refunds")
	assert.Equal(t, 5, s.posts(), "want one call for the intent, for each of three cards, and for the refund")
	assert.Equal(t, "1999", s.ledger(t, "charges", "42")[0].Get("cents"))
}

// These are replies that the simulated provider does not send.
func TestPaymentInterpretsTheProvidersReplies(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	for i, c := range []struct {
		name, action string
		status       int
		body         string
		want         int
	}{
		{"a wrong API key", "pay", 401, `{"error":{}}`, 503},
		{"a concurrent call", "pay", 409, `{"error":{}}`, 503},
		{"a rate limit", "pay", 429, `{"error":{}}`, 503},
		{"an unknown card", "pay", 404, `{"error":{"code":"resource_missing"}}`, 402},
		{"a card that was not tried", "pay", 400, `{"error":{"code":"payment_intent_unexpected_state"}}`, 503},
		{"a wrong parameter", "pay", 400, `{"error":{"param":"return_url"}}`, 422},
		{"a decline with 200", "pay", 200, `{"status":"requires_payment_method"}`, 402},
		{"a test card that gets a new ID", "pay", 200, `{"status":"succeeded","payment_method":"pm_new"}`, 201},
		{"a failed refund", "refund", 200, `{"status":"failed"}`, 402},
		{"a pending refund", "refund", 200, `{"status":"pending"}`, 202},
	} {
		order := fmt.Sprint("order", i)
		pgtest.Exec(t, s.db, "INSERT INTO orders (id, cents) VALUES ($1, 100)", order)
		if c.action == "refund" {
			s.pods[0].post(t, order+"/pay", "a", "good")
		}

		call, end := s.begin(t, order+"/"+c.action, movesMoney)
		call.replyWith(c.status, c.body)
		assert.Equal(t, c.want, end(), c.name)
	}
}

func TestPaymentGivesThePayerTheReasonForARejection(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	pgtest.Exec(t, s.db, "INSERT INTO orders (id, cents) VALUES ('free', 0), ('small', 30), ('large', 100000000)")

	for _, c := range []struct {
		order, card string
		status      int
		reason      string
	}{
		{"small", "good", 422, "Amount must be at least €0.50 eur"},
		{"large", "good", 422, "Amount must be no more than €999,999.99"},
		{"free", "good", 422, ""},
		{"42", "declinedIncorrectCvc", 402, wrongCVCText},
	} {
		resp := s.pods[0].post(t, c.order+"/pay", "a", c.card)
		assert.Equal(t, c.status, resp.StatusCode, c)
		assert.Equal(t, c.reason, gjson.Get(bodyOf(t, resp), "reason").Str, c)
	}

	assert.Contains(t, bodyOf(t, s.pods[0].send(t, "ann", "GET /orders/42?card=declinedIncorrectCvc", "")), "security code")
	assert.NotContains(t, bodyOf(t, s.pods[0].send(t, "bob", "GET /orders/42", "")), "security code")
}

// Stripe accepts a PaymentMethod only once, so the retry of a declined card gets an error for developers.
func TestPaymentReportsADeclineWhoseReplyWasLost(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	call, end := s.begin(t, "42/pay", movesMoney)
	read := s.hold(t, 1, readsIntent, func() { call.replyWith(http.StatusBadRequest, `{"error":{"type":"invalid_request_error"}}`) })
	read.replyWith(http.StatusOK, `{"status":"requires_payment_method","last_payment_error":{"type":"card_error","payment_method":{"id":"first"}}}`)
	assert.Equal(t, http.StatusPaymentRequired, end())
}

// Another pod stores an intent and opens a challenge, while this pod is paused before it stores its own intent.
func TestPaymentDoesNotDeclineACardThatWasNeverTried(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	s.openChallenge(t, "7")
	challenged := strings.Split(s.sentCalls()[1].request.URL.Path, "/")[3]
	pgtest.Exec(t, s.db, "DELETE FROM orders WHERE id = '7'")

	create, end := s.begin(t, "42/pay", createsIntent)
	pgtest.Exec(t, s.db, "UPDATE orders SET intent = $1", challenged)
	s.hold(t, 1, movesMoney, create.deliver().reply).fail(http.StatusBadRequest, "payment_intent_unexpected_state")
	require.Equal(t, http.StatusServiceUnavailable, end())

	assert.Equal(t, http.StatusCreated, s.pods[1].post(t, "42/pay", "first", "first").StatusCode)
	assert.Equal(t, []string{"first"}, s.chargedCards(t, "42"))
}

func TestPaymentChargesOnlyTheStoredIntent(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	call, end := s.begin(t, "42/pay", createsIntent)
	call.deliver().loseReply()
	require.Equal(t, http.StatusServiceUnavailable, end())
	stored := gjson.Get(call[0].result.Body.String(), "id").Str

	call, end = s.begin(t, "42/pay", createsIntent)
	pgtest.Exec(t, s.db, "UPDATE orders SET intent = $1 WHERE id = '42'", stored) // as another pod does if this one is paused
	call.deliver().reply()
	require.Equal(t, http.StatusCreated, end())
	charges := s.ledger(t, "charges", "42")
	require.Len(t, charges, 1)
	assert.Equal(t, stored, charges[0].Get("intent"))
}

func TestPaymentReplacesAnIntentAfterTooManyDeclines(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	for i := range 10 {
		require.Equal(t, http.StatusPaymentRequired, s.pods[0].post(t, "42/pay", fmt.Sprint(i), "declined").StatusCode)
	}
	cancelled := gjson.Get(s.sentCalls()[0].sendTo(s.provider).Body.String(), "id").Str
	require.Equal(t, 1, s.count(t, "orders WHERE intent = '"+cancelled+"'"), "the last declined card was tried again")
	require.Equal(t, http.StatusCreated, s.pods[1].post(t, "42/pay", "a", "good").StatusCode)
	charges := s.ledger(t, "charges", "42")
	require.Len(t, charges, 1)
	assert.NotEqual(t, cancelled, charges[0].Get("intent"))
}

func TestPaymentCancelsAChallengeThatACardCannotReplace(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	approve := s.openChallenge(t, "42")
	call, end := s.begin(t, "42/pay", movesMoney)
	call.fail(http.StatusBadRequest, "payment_intent_unexpected_state")
	assert.Equal(t, http.StatusCreated, end())
	assert.Equal(t, http.StatusGone, approve())
	assert.Equal(t, []string{"first"}, s.chargedCards(t, "42"))
}

func TestPaymentIsRefundedBeforeTheDatabaseShowsIt(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	s.loseReply(t, "42/pay")
	require.False(t, s.isPaid(t, "42"))

	s.providerDown.Store(true)
	resp := s.pods[1].post(t, "42/refund", "a", "")
	assert.Equal(t, http.StatusServiceUnavailable, resp.StatusCode)
	assert.Contains(t, bodyOf(t, resp), "not confirmed")

	s.providerDown.Store(false)
	assert.Equal(t, http.StatusAccepted, s.pods[1].post(t, "42/refund", "a", "").StatusCode)
	assert.Len(t, s.ledger(t, "refunds", "42"), 1)
	assert.JSONEq(t, `{"cents":1999,"paid":true,"state":"refunded"}`, bodyOf(t, s.pods[0].send(t, "ann", "GET /orders/42?stored=1", "")))
}

func TestPaymentWebhooksUpdateOrdersWithoutAPayer(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	s.webhooksTo.Store(&s.pods[1])
	approve := s.openChallenge(t, "7")
	require.Equal(t, http.StatusOK, approve())
	s.loseReply(t, "42/pay")
	waitUntil(t, func() bool { return s.count(t, "orders WHERE paid") == 2 })
	assert.Equal(t, http.StatusGone, s.pods[1].post(t, "42/pay", "a", "second").StatusCode)
	assert.Equal(t, http.StatusCreated, s.pods[1].post(t, "42/pay", "first", "first").StatusCode)

	s.loseReply(t, "42/refund")
	waitUntil(t, func() bool { return s.count(t, "orders WHERE refunded") == 1 })
	s.pods[1].shutDown(t)
}

func TestPaymentWebhooksAreVerifiedAndCanArriveInAnyOrder(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	s.loseReply(t, "42/pay")
	intent := s.ledger(t, "charges", "42")[0].Get("intent")

	event := func(id, kind, fields string) string { // In this API version, request is a string. The SDK expects an object.
		return fmt.Sprintf(`{"id":%q,"object":"event","api_version":"2017-04-06","request":"req_1","type":%q,"data":{"object":{%s:%q}}}`, id, kind, fields, intent)
	}
	succeeded := event("a", "payment_intent.succeeded", `"id"`)
	refunded := event("b", "charge.refunded", `"refunded":true,"payment_intent"`)

	for i, step := range []struct {
		event, secret  string
		status         int
		replayed       string
		paid, refunded int
	}{
		{succeeded, "another secret", 401, "", 0, 0},
		{strings.Replace(succeeded, "data", "other", 1), webhookSecret, 400, "", 0, 0},
		{event("c", "payment_intent.payment_failed", `"id"`), webhookSecret, 200, "", 0, 0},
		{event("d", "charge.refunded", `"refunded":false,"payment_intent"`), webhookSecret, 200, "", 0, 0},
		{refunded, webhookSecret, 200, "", 0, 1},
		{refunded, webhookSecret, 200, "true", 0, 1},
		{succeeded, webhookSecret, 200, "", 1, 1},
	} {
		resp := s.pods[i%2].sendEvent(t, step.event, step.secret, time.Now().Unix()-int64(i))
		assert.Equal(t, step.status, resp.StatusCode, step)
		assert.Equal(t, step.replayed, resp.Header.Get(replay.ReplayedHeader), step)
		assert.Equal(t, step.paid, s.count(t, "orders WHERE paid"), step)
		assert.Equal(t, step.refunded, s.count(t, "orders WHERE refunded"), step)
	}

	assert.Contains(t, s.pods[0].WaitFor("WARN webhook rejected"), "no valid signature")
}

// sendEvent sends a webhook that was signed at the given Unix time.
func (p pod) sendEvent(t *testing.T, event, secret string, signedAt int64) *http.Response {
	t.Helper()
	mac := hmac.New(sha256.New, []byte(secret))
	fmt.Fprintf(mac, "%d.%s", signedAt, event)
	return p.send(t, "", "POST /webhooks", event, "Stripe-Signature", fmt.Sprintf("t=%d,v1=%x", signedAt, mac.Sum(nil)))
}

func TestPaymentServiceExplainsAMalformedBody(t *testing.T) {
	t.Parallel()
	p := startPaymentService(t, pgtest.Database(t)).pods[0]

	resp := p.send(t, "ann", "POST /orders/7/pay", `{"card":"good"}`, "Idempotency-Key", "a", "Content-Type", "application/json")
	assert.Equal(t, http.StatusBadRequest, resp.StatusCode)
	assert.Contains(t, bodyOf(t, resp), "must be a form")

	for _, event := range []string{`{"id":"a","data":{"object":{},}}`, `{"id":"b","type":1,"data":{"object":{}}}`} {
		resp := p.sendEvent(t, event, webhookSecret, time.Now().Unix())
		assert.Equal(t, http.StatusBadRequest, resp.StatusCode, event)
		assert.Contains(t, bodyOf(t, resp), "JSON", event)
	}
}

// stripe-mock checks requests against Stripe's API description. It has no state, so the simulated
// provider leads the service through all of its calls, and stripe-mock gets a copy of each.
func TestPaymentCallsAreValidForStripeMock(t *testing.T) {
	t.Parallel()
	// Without -https-addr, stripe-mock would also listen on port 12112 of all interfaces.
	mock := pod{Process: proctest.Start(t, exec.Command(proctest.Build(t, "github.com/stripe/stripe-mock"),
		"-http-addr=127.0.0.1:0", "-https-addr=127.0.0.1:0"))}
	mock.WaitFor("Listening for HTTPS")
	require.Equal(t, []string{"127.0.0.1", "127.0.0.1"}, submatches(`Listening .* (\S+):\d+`, mock.Output()))
	mock.addr = submatches(`HTTP at address: (\S+)`, mock.Output())[0]

	s := startPaymentService(t, pgtest.Database(t))
	s.openChallenge(t, "42")
	call, end := s.begin(t, "42/pay", movesMoney)
	call.fail(http.StatusBadRequest, "payment_intent_unexpected_state")
	require.Equal(t, http.StatusCreated, end())
	require.Equal(t, http.StatusAccepted, s.pods[0].post(t, "42/refund", "a", "").StatusCode)

	var routes []string
	intentID := regexp.MustCompile(`pi_\w+`)
	for _, call := range s.sentCalls() {
		route := call.request.Method + " " + intentID.ReplaceAllString(call.request.URL.Path, "ID")
		routes = append(routes, route)
		result := call.sendTo(mock)
		assert.Equal(t, http.StatusOK, result.Code, "%s: %s", route, result.Body)
	}
	assert.Subset(t, routes, []string{
		"POST /v1/payment_intents", "GET /v1/payment_intents/ID", "POST /v1/payment_intents/ID/confirm",
		"POST /v1/payment_intents/ID/cancel", "POST /v1/refunds",
	})

	call[0].body = []byte(strings.Replace(string(call[0].body), "return_url", "return_uri", 1))
	assert.Equal(t, http.StatusBadRequest, call[0].sendTo(mock).Code, "stripe-mock accepts a wrong parameter")
}

func TestPaymentContinuesIfAPodIsPausedInItsTransaction(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	call, _ := s.begin(t, "42/pay", movesMoney)

	blocker, err := s.pool.Begin(t.Context())
	require.NoError(t, err)
	defer blocker.Rollback(t.Context())
	_, err = blocker.Exec(t.Context(), "SELECT FROM orders FOR UPDATE")
	require.NoError(t, err)

	call.deliver().reply()
	const blocked = "pg_stat_activity WHERE datname = current_database() AND wait_event = 'transactionid' AND query LIKE 'UPDATE orders%'"
	waitUntil(t, func() bool { return s.count(t, blocked) == 1 })
	s.pods[0].Pause()
	require.NoError(t, blocker.Rollback(t.Context()))

	s.pods[1].postUntil(t, "42/pay", "first", "first", http.StatusCreated)
	assert.Equal(t, []string{"first"}, s.chargedCards(t, "42"))
}

func TestPaymentStaysInvisibleUntilTheStandbyHasIt(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Start(t).URL("postgres"))
	setStandby := func(name string) {
		pgtest.Exec(t, s.db, "ALTER SYSTEM SET synchronous_standby_names = '"+name+"'")
		pgtest.Exec(t, s.db, "SELECT pg_reload_conf()")
	}
	call, _ := s.begin(t, "42/pay", movesMoney)
	setStandby("vanished")
	waitUntil(t, func() bool { return s.count(t, "pg_stat_activity WHERE wait_event = 'SyncRep'") > 0 }) // a renewal
	call.deliver().reply()

	s.pods[0].WaitFor("lease lost")
	for range 5 {
		require.NotEqual(t, http.StatusCreated, s.pods[1].post(t, "42/pay", "first", "first").StatusCode)
		time.Sleep(100 * time.Millisecond)
	}
	require.False(t, s.isPaid(t, "42"))

	setStandby("")
	s.pods[1].postUntil(t, "42/pay", "first", "first", http.StatusCreated)
	require.Len(t, s.sentCalls(), 2, "the payment was not replayed")
}
