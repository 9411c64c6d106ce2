package webhooks_test

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

// This file runs the route and the handler of docs/guides/webhooks.md.

const (
	paidEvent     = `{"type": "order.paid", "data": {"order": "42"}}`
	refundedEvent = `{"type": "order.refunded", "data": {"order": "42"}}`
)

// An orderService is the guide's service, with the unpaid order 42.
type orderService struct {
	mux    *http.ServeMux
	signer *standardwebhooks.Webhook
	redis  *redistest.Server
	db     *pgxpool.Pool // the test's own connections
}

// An orderState is what the database has for order 42.
type orderState struct {
	paid      bool
	refunded  bool
	shipments int
}

func startOrderService(t *testing.T) *orderService {
	guide, err := os.ReadFile("../../../docs/guides/webhooks.md")
	require.NoError(t, err)
	schema := regexp.MustCompile("(?s)```sql\n(.*?)```").FindSubmatch(guide)[1]
	url := pgtest.Database(t)
	pgtest.Exec(t, url, string(schema)+"INSERT INTO orders (id) VALUES ('42')")

	secret := "whsec_" + base64.StdEncoding.EncodeToString([]byte(t.Name()))
	signer, err := standardwebhooks.NewWebhook(secret)
	require.NoError(t, err)

	// The handler must not depend on the database's default isolation level.
	strictPool := pgtest.Pool(t, url, func(c *pgxpool.Config) {
		c.ConnConfig.RuntimeParams["default_transaction_isolation"] = "serializable"
	})
	s := &orderService{mux: http.NewServeMux(), signer: signer, redis: redistest.Start(t), db: pgtest.Pool(t, url)}
	require.NoError(t, addWebhook(s.mux, sitetest.OpenLocks(t, s.redis), strictPool, secret))
	return s
}

// deliver sends a signed event, and returns the status of the response.
func (s *orderService) deliver(t *testing.T, id, body string) int {
	now := time.Now()
	signature, err := s.signer.Sign(id, now, []byte(body))
	assert.NoError(t, err)

	r := httptest.NewRequest(http.MethodPost, "/webhooks/billing", strings.NewReader(body))
	r.Header.Set("Webhook-Id", id)
	r.Header.Set("Webhook-Timestamp", fmt.Sprint(now.Unix()))
	r.Header.Set("Webhook-Signature", signature)
	w := httptest.NewRecorder()
	s.mux.ServeHTTP(w, r)
	return w.Code
}

func (s *orderService) order(t *testing.T) (o orderState) {
	const query = "SELECT paid, refunded, (SELECT count(*) FROM shipments) FROM orders"
	require.NoError(t, s.db.QueryRow(t.Context(), query).Scan(&o.paid, &o.refunded, &o.shipments))
	return o
}

func (s *orderService) exec(t *testing.T, statement string) {
	_, err := s.db.Exec(t.Context(), statement)
	require.NoError(t, err)
}

func (s *orderService) awaitRowWaiters(t *testing.T, n int) {
	const query = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
	require.Eventually(t, func() bool {
		var waiting int
		err := s.db.QueryRow(t.Context(), query).Scan(&waiting)
		return err == nil && waiting == n
	}, testkit.LongTimeout, 10*time.Millisecond)
}

func TestOrderIsShippedOnceIfItsEventRunsTwice(t *testing.T) {
	s := startOrderService(t)
	require.Equal(t, http.StatusNoContent, s.deliver(t, "a", paidEvent))

	records, err := s.redis.Client().Keys(t.Context(), "*billing*").Result()
	require.NoError(t, err)
	require.NotEmpty(t, records)
	require.NoError(t, s.redis.Client().Del(t.Context(), records...).Err())

	assert.Equal(t, http.StatusNoContent, s.deliver(t, "a", paidEvent))
	assert.Equal(t, orderState{paid: true, shipments: 1}, s.order(t))
}

func TestConcurrentEventsKeepBothChangesOfAnOrder(t *testing.T) {
	s := startOrderService(t)
	blocker, err := s.db.Begin(t.Context())
	require.NoError(t, err)
	defer blocker.Rollback(t.Context())
	_, err = blocker.Exec(t.Context(), "SELECT FROM orders FOR UPDATE")
	require.NoError(t, err)

	var deliveries sync.WaitGroup
	for i, event := range []string{paidEvent, refundedEvent} {
		deliveries.Go(func() { assert.Equal(t, http.StatusNoContent, s.deliver(t, fmt.Sprint(i), event)) })
	}
	s.awaitRowWaiters(t, 2)
	require.NoError(t, blocker.Rollback(t.Context()))
	deliveries.Wait()

	order := s.order(t)
	assert.True(t, order.paid)
	assert.True(t, order.refunded)
}

func TestOrderIsNotShippedIfItsRefundArrivesFirst(t *testing.T) {
	s := startOrderService(t)
	require.Equal(t, http.StatusNoContent, s.deliver(t, "b", refundedEvent))
	require.Equal(t, http.StatusNoContent, s.deliver(t, "a", paidEvent))
	assert.Equal(t, orderState{paid: true, refunded: true}, s.order(t))
}

func TestEventThatArrivesBeforeItsOrderRunsAgain(t *testing.T) {
	s := startOrderService(t)
	s.exec(t, "DELETE FROM orders")
	require.Equal(t, http.StatusNotFound, s.deliver(t, "a", paidEvent))

	s.exec(t, "INSERT INTO orders (id) VALUES ('42')")
	require.Equal(t, http.StatusNoContent, s.deliver(t, "a", paidEvent))
	assert.Equal(t, orderState{paid: true, shipments: 1}, s.order(t))
}

func TestEventIsNotConfirmedIfItsTransactionFails(t *testing.T) {
	s := startOrderService(t)
	s.exec(t, "ALTER TABLE orders ADD CHECK (NOT paid)")
	assert.Equal(t, http.StatusServiceUnavailable, s.deliver(t, "a", paidEvent))
	assert.Zero(t, s.order(t))
}

func TestOtherDeliveriesChangeNoOrder(t *testing.T) {
	s := startOrderService(t)
	assert.Equal(t, http.StatusNoContent, s.deliver(t, "a", `{"type": "customer.created", "data": {}}`))
	assert.Equal(t, http.StatusBadRequest, s.deliver(t, "b", "not JSON"))

	s.signer = newSecret(t)
	assert.Equal(t, http.StatusUnauthorized, s.deliver(t, "c", paidEvent))
	assert.Zero(t, s.order(t))
}
