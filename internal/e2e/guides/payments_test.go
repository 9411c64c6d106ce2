package guides_test

import (
	"fmt"
	"net/http"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	webhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/replay"
)

const (
	paymentProgram = "github.com/reqlock/reqlock/internal/e2e/guides/payments"
	webhookSecret  = "whsec_ZGVtby1zZWNyZXQ="
)

// A paymentService consists of two pods of the payment guide, and a database of their own.
type paymentService struct {
	binary, db string
	pods       []pod
}

func startPaymentService(t *testing.T, binary, db string) paymentService {
	pgtest.Exec(t, db, codeBlocks(t, "payments.md", "sql")[0])
	s := paymentService{binary: binary, db: db}
	for range 2 {
		s.pods = append(s.pods, startPod(t, binary, "DATABASE_URL="+db, "WEBHOOK_SECRET="+webhookSecret))
	}
	return s
}

func (s paymentService) count(t *testing.T, from string) (n int) {
	require.NoError(t, pgtest.Pool(t, s.db).QueryRow(t.Context(), "SELECT count(*) FROM "+from).Scan(&n))
	return n
}

// post sends a request for order 42.
func (p pod) post(t *testing.T, action, idempotencyKey string) *http.Response {
	return p.send(t, "ann", "POST /orders/42/"+action, "", "Idempotency-Key", idempotencyKey)
}

// begin is like post, but returns when the handler calls the provider. It returns the operation ID.
func (p pod) begin(action, idempotencyKey string) string {
	go sitetest.Post(http.DefaultClient, "http://"+p.addr+"/orders/42/"+action, sitetest.Set("Authorization", "Bearer ann-token"), sitetest.Set("Idempotency-Key", idempotencyKey))
	p.WaitFor("provider: ")
	return regexp.MustCompile(`provider: \w+ "42" (\S+)`).FindStringSubmatch(p.Output())[1]
}

// retry repeats a request while its first attempt is in progress.
func (p pod) retry(t *testing.T, action, idempotencyKey string) (status int, body string) {
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(200 * time.Millisecond) {
		resp := p.post(t, action, idempotencyKey)
		if status, body = resp.StatusCode, bodyOf(t, resp); !strings.Contains(body, "in_progress") {
			break
		}
	}
	return status, body
}

func TestPaymentGuide(t *testing.T) {
	binary := proctest.Build(t, paymentProgram)
	run := func(name string, test func(*testing.T, paymentService)) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, startPaymentService(t, binary, pgtest.Database(t)))
		})
	}
	run("payments", testPayments)
	run("webhooks", testWebhooks)
	run("a retry after a crash repeats the operation ID", func(t *testing.T, s paymentService) {
		operation := s.pods[0].begin("pay", "a")
		s.pods[0].Kill()
		status, body := s.pods[1].retry(t, "pay", "a")
		require.Equal(t, http.StatusCreated, status, body)
		require.Contains(t, s.pods[1].Output(), `provider: charge "42" `+operation)
	})
	run("allow-retry", testAllowRetry)
	t.Run("a payment stays invisible until the standby has it", func(t *testing.T) {
		t.Parallel()
		testVanishedStandby(t, startPaymentService(t, binary, pgtest.Start(t).URL("postgres")))
	})
}

func testPayments(t *testing.T, s paymentService) {
	assert.Equal(t, http.StatusBadRequest, s.pods[0].send(t, "ann", "POST /orders/42/pay", "").StatusCode)
	for i, step := range []struct {
		user, order, idempotencyKey string
		status                      int
		body, replayed              string
	}{
		{"eve", "42", "a", 401, "", ""},
		{"ann", "42", "a", 201, `{"paid":"42"}`, ""},
		{"ann", "42", "a", 201, `{"paid":"42"}`, "true"},
		{"bob", "42", "b", 410, "already paid", ""},
		{"ann", "43", "c", 404, "unknown order", ""},
	} {
		resp := s.pods[i%2].send(t, step.user, "POST /orders/"+step.order+"/pay", "", "Idempotency-Key", step.idempotencyKey)
		assert.Equal(t, step.status, resp.StatusCode, step)
		assert.Contains(t, bodyOf(t, resp), step.body, step)
		assert.Equal(t, step.replayed, resp.Header.Get(replay.ReplayedHeader), step)
	}
	for _, p := range s.pods {
		p.shutDown(t)
	}
	assert.Equal(t, 1, strings.Count(s.pods[0].Output()+s.pods[1].Output(), "provider: charge"))
}

func testWebhooks(t *testing.T, s paymentService) {
	sender, err := webhooks.NewWebhook(webhookSecret)
	require.NoError(t, err)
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
	} {
		at := time.Now().Add(time.Duration(i) * time.Second)
		signature, err := sender.Sign(step.event, at, []byte(step.signed))
		require.NoError(t, err)
		resp := s.pods[i%2].send(t, "", "POST /webhooks", step.sent,
			"Webhook-Id", step.event, "Webhook-Timestamp", fmt.Sprint(at.Unix()), "Webhook-Signature", signature)
		assert.Equal(t, step.status, resp.StatusCode, step)
		assert.Equal(t, step.replayed, resp.Header.Get(replay.ReplayedHeader), step)
	}
	assert.Equal(t, 1, s.count(t, "refunds"))
	s.pods[1].shutDown(t) // The other pod has logged the wrong signature.
}

func testAllowRetry(t *testing.T, s paymentService) {
	s.pods[0].begin("refund", "c")
	s.pods[0].Kill()
	_, body := s.pods[1].retry(t, "refund", "c")
	require.Contains(t, body, "outcome_unknown")
	s.pods[1].WaitFor("outcome_unknown")
	logged := regexp.MustCompile(`key=(\S+) .*err="operation (\S+)"`).FindStringSubmatch(s.pods[1].Output())
	require.NotNil(t, logged, s.pods[1].Output())

	repair := func() ([]byte, error) {
		cmd := exec.Command(s.binary, "allow-retry", logged[1], logged[2])
		cmd.Env = []string{"DATABASE_URL=" + s.db}
		return cmd.CombinedOutput()
	}
	out, err := repair()
	require.NoError(t, err, "%s", out)
	require.Equal(t, http.StatusAccepted, s.pods[1].post(t, "refund", "c").StatusCode)
	require.Equal(t, 1, strings.Count(s.pods[1].Output(), "provider: refund"))
	_, err = repair()
	require.Error(t, err, "a complete operation was repaired")
}

func testVanishedStandby(t *testing.T, s paymentService) {
	// The row lock delays the handler until every commit needs a standby that does not exist.
	blocker, err := pgtest.Pool(t, s.db).Begin(t.Context())
	require.NoError(t, err)
	defer blocker.Rollback(t.Context())
	_, err = blocker.Exec(t.Context(), "SELECT FROM orders FOR UPDATE")
	require.NoError(t, err)
	s.pods[0].begin("pay", "a")
	setStandby := func(name string) {
		pgtest.Exec(t, s.db, "ALTER SYSTEM SET synchronous_standby_names = '"+name+"'")
		pgtest.Exec(t, s.db, "SELECT pg_reload_conf()")
	}
	setStandby("vanished")
	require.NoError(t, blocker.Rollback(t.Context()))

	s.pods[0].WaitFor("lease lost")
	for range 5 {
		require.NotEqual(t, http.StatusCreated, s.pods[1].post(t, "pay", "a").StatusCode)
		time.Sleep(100 * time.Millisecond)
	}
	require.Zero(t, s.count(t, "orders WHERE paid"))

	setStandby("")
	for deadline := time.Now().Add(time.Minute); s.pods[1].post(t, "pay", "a").StatusCode != http.StatusCreated; time.Sleep(100 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "the payment is not replayed")
	}
	require.NotContains(t, s.pods[1].Output(), "provider:")
}
