package webhooks_test

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5"
	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// An event is the body of a delivery. Fail selects how the handler fails.
type event struct {
	ID      string
	Attempt int
	Fail    string
}

// A receiver is a service with one pod on net/http and one on gin.
type receiver struct {
	urls      [2]string
	processed func(id string) int
	sent      atomic.Int64
}

func newSecret(t *testing.T) *standardwebhooks.Webhook {
	secret, err := standardwebhooks.NewWebhookRaw([]byte(rand.Text()))
	require.NoError(t, err)
	return secret
}

func (rc *receiver) start(t *testing.T, newGuard func() (*middleware.Guard, error), process func(context.Context, event) error) {
	handle := func(w http.ResponseWriter, r *http.Request) {
		var e event
		assert.NoError(t, json.NewDecoder(r.Body).Decode(&e))
		switch {
		case e.Fail == "panic":
			panic(http.ErrAbortHandler)
		case e.Fail == "400":
			w.WriteHeader(http.StatusBadRequest)
		case e.Fail == "500", process(r.Context(), e) != nil:
			w.WriteHeader(http.StatusInternalServerError)
		default:
			w.WriteHeader(http.StatusOK)
		}
	}

	first, err := newGuard()
	require.NoError(t, err)
	second, err := newGuard()
	require.NoError(t, err)

	gin.SetMode(gin.TestMode)
	router := gin.New()
	router.POST("/", ginlock.Wrap(second), gin.WrapF(handle))
	for i, h := range []http.Handler{httplock.Wrap(first)(http.HandlerFunc(handle)), router} {
		rc.urls[i] = sitetest.Serve(t, h, false).URL
	}
}

// deliver signs e with a new timestamp and sends it to the next pod. It returns 0 if the response
// was aborted.
func (rc *receiver) deliver(t *testing.T, secret *standardwebhooks.Webhook, e event) (status int) {
	n := rc.sent.Add(1)
	body, err := json.Marshal(e)
	assert.NoError(t, err)
	signedAt := time.Now().Add(-time.Duration(n) * time.Second)
	signature, err := secret.Sign(e.ID, signedAt, body)
	assert.NoError(t, err)

	a := sitetest.Post(http.DefaultClient, rc.urls[n%2], sitetest.Body(string(body)),
		sitetest.Set("Webhook-Id", e.ID), sitetest.Set("Webhook-Timestamp", fmt.Sprint(signedAt.Unix())), sitetest.Set("Webhook-Signature", signature))
	if a.Response == nil {
		return 0
	}
	return a.StatusCode
}

func TestEventIsProcessedOnceOnRedis(t *testing.T) {
	server, secret := redistest.Start(t), newSecret(t)
	var mu sync.Mutex
	counts := map[string]int{}
	add := func(id string, n int) int {
		mu.Lock()
		defer mu.Unlock()
		counts[id] += n
		return counts[id]
	}

	rc := &receiver{processed: func(id string) int { return add(id, 0) }}
	rc.start(t, func() (*middleware.Guard, error) {
		return preset.Webhook(sitetest.OpenLocks(t, server), preset.WebhookConfig{
			Source: "billing", EventID: keyfuncs.Header("Webhook-Id"),
			Verify: func(r *http.Request, body []byte) error { return secret.Verify(body, r.Header) },
		})
	}, func(_ context.Context, e event) error {
		time.Sleep(20 * time.Millisecond) // so that concurrent deliveries overlap
		add(e.ID, 1)
		return nil
	})

	rc.requireProcessedOnce(t, secret)
}

func TestEventIsProcessedOnceInAPostgreSQLTransaction(t *testing.T) {
	db, secret := pgtest.Database(t), newSecret(t)
	pool := pgtest.Pool(t, db)
	require.NoError(t, pglock.Migrate(t.Context(), pool))
	pgtest.Exec(t, db, "CREATE TABLE events (id text)")

	rc := &receiver{processed: func(id string) (n int) {
		assert.NoError(t, pool.QueryRow(t.Context(), "SELECT count(*) FROM events WHERE id = $1", id).Scan(&n))
		return n
	}}
	rc.start(t, func() (*middleware.Guard, error) {
		locks, err := pglock.New(pool)
		require.NoError(t, err)
		t.Cleanup(func() { _ = locks.Close() })
		return preset.Webhook(locks, preset.WebhookConfig{
			Source: "billing", EventID: keyfuncs.JSON("ID"), Transactions: true,
			Verify: func(r *http.Request, body []byte) error { return secret.Verify(body, r.Header) },
		})
	}, func(ctx context.Context, e event) error {
		err := pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
			if _, err := tx.Exec(ctx, "INSERT INTO events VALUES ($1)", e.ID); err != nil {
				return err
			}
			return replay.Save(ctx, pglock.Tx(tx), replay.Response{Status: http.StatusOK})
		})
		if e.Fail == "after the commit" {
			panic(http.ErrAbortHandler)
		}
		return err
	})

	rc.requireProcessedOnce(t, secret)

	require.Zero(t, rc.deliver(t, secret, event{ID: "committed", Fail: "after the commit"}))
	require.Equal(t, http.StatusOK, rc.deliver(t, secret, event{ID: "committed"}))
	require.Equal(t, 1, rc.processed("committed"))
}

func (rc *receiver) requireProcessedOnce(t *testing.T, secret *standardwebhooks.Webhook) {
	// repeat sends three deliveries, so the next case starts on the other pod.
	repeat := func(t *testing.T, e event, attemptStep int) {
		for range 3 {
			e.Attempt += attemptStep
			require.Equal(t, http.StatusOK, rc.deliver(t, secret, e))
			require.Equal(t, 1, rc.processed(e.ID))
		}
	}

	t.Run("signed again", func(t *testing.T) { repeat(t, event{ID: t.Name()}, 0) })
	t.Run("changed attempt counter", func(t *testing.T) { repeat(t, event{ID: t.Name()}, 1) })

	t.Run("concurrent", func(t *testing.T) {
		var senders sync.WaitGroup
		for attempt := range 20 {
			senders.Go(func() {
				if status := rc.deliver(t, secret, event{ID: t.Name(), Attempt: attempt}); status == http.StatusOK {
					assert.Equal(t, 1, rc.processed(t.Name()), "a 2xx must follow the success")
				} else {
					assert.Contains(t, []int{http.StatusConflict, http.StatusTooManyRequests}, status)
				}
			})
		}
		senders.Wait()
		require.Equal(t, 1, rc.processed(t.Name()))
	})

	for fail, status := range map[string]int{"400": 400, "500": 500, "panic": 0} {
		t.Run("after "+fail, func(t *testing.T) {
			for range rc.urls {
				require.Equal(t, status, rc.deliver(t, secret, event{ID: t.Name(), Fail: fail}))
			}
			repeat(t, event{ID: t.Name()}, 1)
		})
	}

	t.Run("wrong secret", func(t *testing.T) {
		forge := func() {
			for range rc.urls {
				require.Equal(t, http.StatusUnauthorized, rc.deliver(t, newSecret(t), event{ID: t.Name()}))
			}
		}
		forge()
		require.Zero(t, rc.processed(t.Name()))
		repeat(t, event{ID: t.Name()}, 0)
		forge()
	})
}
