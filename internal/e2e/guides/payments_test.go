package guides_test

import (
	"fmt"
	"net/http"
	"os/exec"
	"regexp"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	webhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/replay"
)

// begin sends Ann's form with the card "first" and the Idempotency-Key "first" to the first pod.
// It returns when that pod calls the provider. end waits for the status of the response.
func (s *paymentService) begin(t *testing.T, route string) (call providerCalls, end func() int) {
	t.Helper()
	status := make(chan int, 1)
	call = s.hold(t, 1, func() {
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

// loseReply is like begin, but the call fails. If delivered is true, the provider has done the work.
func (s *paymentService) loseReply(t *testing.T, route string, delivered bool) {
	t.Helper()
	call, end := s.begin(t, route)
	if delivered {
		call.deliver()
	}
	call.replyWith(lost)
	require.Equal(t, http.StatusServiceUnavailable, end())
}

func TestPaymentGuideRoutes(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	assert.Equal(t, http.StatusUnauthorized, s.pods[0].send(t, "eve", "POST /orders/42/pay", "").StatusCode)
	for i, step := range []struct {
		route, idempotencyKey, card string
		status                      int
		body, replayed              string
	}{
		{"42/pay", "a", "", 400, "the card is missing", ""},
		{"43/pay", "b", "good", 404, "unknown order", ""},
		{"42/pay", "c", "declined", 402, "the card was declined", ""},
		{"42/pay", "c", "declined", 402, "the card was declined", "true"},
		{"42/refund", "d", "", 409, "not paid", ""},
		{"42/pay", "e", "good", 201, `{"paid":"42"}`, ""},
		{"42/pay", "e", "good", 201, `{"paid":"42"}`, "true"},
		{"42/pay", "f", "good", 410, "already paid", ""},
		{"42/refund", "d", "", 202, "", ""},
		{"42/refund", "d", "", 202, "", "true"},
		{"42/refund", "g", "", 409, "already requested", ""},
	} {
		resp := s.pods[i%2].post(t, step.route, step.idempotencyKey, step.card)
		assert.Equal(t, step.status, resp.StatusCode, step)
		assert.Contains(t, bodyOf(t, resp), step.body, step)
		assert.Equal(t, step.replayed, resp.Header.Get(replay.ReplayedHeader), step)
	}
	for _, p := range s.pods {
		p.shutDown(t)
	}
	s.provider.WaitFor("POST /refunds")
	assert.Equal(t, 3, s.posts(), "want one call for each of the decline, the charge and the refund")
}

func TestPaymentGuideRepeatsTheStoredCall(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	s.loseReply(t, "42/pay", true)
	assert.Equal(t, http.StatusConflict, s.pods[1].post(t, "42/refund", "a", "").StatusCode)
	pgtest.Exec(t, s.db, "UPDATE orders SET cents = cents + 1")
	for _, indefinite := range []int{400, 401, 409, 429, 500} {
		call, end := s.begin(t, "42/pay")
		call.replyWith(indefinite)
		require.Equal(t, http.StatusServiceUnavailable, end(), "the provider has responded with %d", indefinite)
	}
	assert.Equal(t, http.StatusGone, s.pods[1].post(t, "42/pay", "b", "second").StatusCode)
	assert.Equal(t, []string{"first"}, s.chargedCards(t, "42"))
}

func TestPaymentGuideNeverSendsAnExpiredKey(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t), "-key-lifetime=0")
	age := func(hours int) {
		pgtest.Exec(t, s.db, `UPDATE attempts
			SET expires = expires - $1 * interval '1 hour', last_sent = last_sent - $1 * interval '1 hour'`, hours)
	}
	s.loseReply(t, "42/pay", true)
	age(24)
	call, end := s.begin(t, "42/pay")
	call.replyWith(http.StatusNotFound)
	assert.Equal(t, http.StatusServiceUnavailable, end(), "a failed search proves nothing")
	assert.Equal(t, http.StatusGone, s.pods[1].post(t, "42/pay", "a", "second").StatusCode)
	assert.Equal(t, []string{"first"}, s.chargedCards(t, "42"))

	s.loseReply(t, "7/pay", false)
	age(22)
	s.loseReply(t, "7/pay", false)
	age(1)
	assert.Equal(t, http.StatusServiceUnavailable, s.pods[1].post(t, "7/pay", "b", "second").StatusCode, "the search can miss a recent call")
	age(1)
	assert.Equal(t, http.StatusCreated, s.pods[1].post(t, "7/pay", "b", "second").StatusCode)
	assert.Equal(t, http.StatusGone, s.pods[1].post(t, "7/pay", "first", "first").StatusCode)
	assert.Equal(t, []string{"second"}, s.chargedCards(t, "7"))
}

// The other repair, resolve, is one of the guide's steps.
func TestPaymentGuideRefundsAgainOnlyAfterAllowRetry(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	// failRefund returns the repair for a refund that has not reached the provider.
	failRefund := func(order string) (allowRetry func() error) {
		require.Equal(t, http.StatusCreated, s.pods[0].post(t, order+"/pay", "a", "good").StatusCode)
		s.loseReply(t, order+"/refund", false)
		require.Contains(t, bodyOf(t, s.pods[1].post(t, order+"/refund", "first", "first")), "outcome_unknown")
		require.Equal(t, http.StatusConflict, s.pods[1].post(t, order+"/refund", "b", "").StatusCode)
		logged := regexp.MustCompile(`key=(\S+) .*err="operation (\S+)"`).FindStringSubmatch(s.pods[1].WaitFor("key=order:" + order))
		require.NotNil(t, logged)
		return func() error {
			cmd := exec.Command(proctest.Build(t, paymentProgram), "allow-retry", logged[1], logged[2])
			cmd.Env, cmd.Stderr = []string{"DATABASE_URL=" + s.db}, t.Output()
			return cmd.Run()
		}
	}
	allowRetry := failRefund("42")
	require.NoError(t, allowRetry())
	assert.Equal(t, http.StatusAccepted, s.pods[1].post(t, "42/refund", "first", "first").StatusCode)
	assert.Error(t, allowRetry(), "a complete operation was repaired")
	assert.Equal(t, http.StatusConflict, s.pods[1].post(t, "42/refund", "c", "").StatusCode)
	assert.Len(t, s.ledger(t, "refunds", "42"), 1)

	allowRetry = failRefund("7")
	pgtest.Exec(t, s.db, "DELETE FROM reqlock_records") // as after a day
	assert.Equal(t, http.StatusConflict, s.pods[1].post(t, "7/refund", "first", "first").StatusCode)
	require.NoError(t, allowRetry())
	assert.Equal(t, http.StatusAccepted, s.pods[1].post(t, "7/refund", "c", "").StatusCode)
	assert.Len(t, s.ledger(t, "refunds", "7"), 1)
}

func TestPaymentGuideProcessesWebhooksInAnyOrder(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Database(t))
	sender, err := webhooks.NewWebhook(webhookSecret)
	require.NoError(t, err)
	s.loseReply(t, "42/pay", true)
	charged := fmt.Sprintf(`{"type":"charged","attempt":%q}`, s.ledger(t, "charges", "42")[0].Get("attempt"))
	const refunded, other = `{"type":"refunded","order":"42"}`, `{"type":"other"}`
	for i, step := range []struct {
		event, signed, sent string
		status              int
		replayed            string
	}{
		{"a", other, refunded, 401, ""},
		{"a", refunded, refunded, 200, ""},
		{"a", refunded, refunded, 200, "true"},
		{"b", other, other, 200, ""},
		{"c", charged, charged, 200, ""},
	} {
		at := time.Now().Add(time.Duration(i) * time.Second)
		signature, err := sender.Sign(step.event, at, []byte(step.signed))
		require.NoError(t, err)
		resp := s.pods[i%2].send(t, "", "POST /webhooks", step.sent,
			"Webhook-Id", step.event, "Webhook-Timestamp", fmt.Sprint(at.Unix()), "Webhook-Signature", signature)
		assert.Equal(t, step.status, resp.StatusCode, step)
		assert.Equal(t, step.replayed, resp.Header.Get(replay.ReplayedHeader), step)
	}
	assert.Equal(t, 1, s.count(t, "orders WHERE paid_by IS NOT NULL"))
	assert.Equal(t, 1, s.count(t, "refunds WHERE confirmed"))
	assert.Equal(t, http.StatusCreated, s.pods[1].post(t, "42/pay", "first", "first").StatusCode)
	assert.Equal(t, http.StatusConflict, s.pods[1].post(t, "42/refund", "a", "").StatusCode)
	s.pods[1].shutDown(t) // The other pod has logged the wrong signature.
}

func TestPaymentStaysInvisibleUntilTheStandbyHasIt(t *testing.T) {
	t.Parallel()
	s := startPaymentService(t, pgtest.Start(t).URL("postgres"))
	setStandby := func(name string) {
		pgtest.Exec(t, s.db, "ALTER SYSTEM SET synchronous_standby_names = '"+name+"'")
		pgtest.Exec(t, s.db, "SELECT pg_reload_conf()")
	}
	call, _ := s.begin(t, "42/pay")
	setStandby("vanished")
	waitUntil(t, func() bool { return s.count(t, "pg_stat_activity WHERE wait_event = 'SyncRep'") > 0 }) // a renewal
	call.deliver().reply()

	s.pods[0].WaitFor("lease lost")
	for range 5 {
		require.NotEqual(t, http.StatusCreated, s.pods[1].post(t, "42/pay", "first", "first").StatusCode)
		time.Sleep(100 * time.Millisecond)
	}
	require.Zero(t, s.count(t, "orders WHERE paid_by IS NOT NULL"))

	setStandby("")
	s.pods[1].postUntil(t, "42/pay", "first", "first", http.StatusCreated)
	require.Equal(t, 1, s.posts(), "the payment was not replayed")
}

func TestPaymentFormRecoversBehindNginxWithoutAClick(t *testing.T) {
	chromium.Parallel(t)
	s := startPaymentService(t, pgtest.Database(t))
	b := tab{t, chromium.Tab(t)}
	b.do(chromedp.Navigate(startNginx(t, s.pods, "")))
	b.until(`!isSecureContext`)
	b.run(`document.forms[0].card.value = "declined"`)
	b.run(`document.forms[0].requestSubmit()`)
	b.hasText("p", "the card was declined")
	b.screenshot()

	b.run(`document.forms[0].card.value = "good"`)
	s.hold(t, 1, func() { b.doubleClick("button") }).deliver()
	s.pods[0].Kill()
	b.hasText("p", "Paid.")
	assert.Equal(t, []string{"good"}, s.chargedCards(t, "7"))
}
