package docstest_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// This file has the tests that docs/guides/testing.md shows.

// newRouter stands for the reader's service.
func newRouter(locks lock.Locker, chargeTime time.Duration) http.Handler {
	guard, err := preset.Payments(locks, preset.PaymentsConfig{User: keyfuncs.Const("ann"), Resource: keyfuncs.PathValue("order")})
	if err != nil {
		panic(err)
	}
	mux := http.NewServeMux()
	mux.Handle("POST /orders/{order}/pay", httplock.Wrap(guard)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		select {
		case <-time.After(chargeTime):
			w.WriteHeader(http.StatusCreated)
		case <-r.Context().Done():
		}
	})))
	return mux
}

func pay(router http.Handler, idempotencyKey string) *http.Response {
	w, r := httptest.NewRecorder(), httptest.NewRequest("POST", "/orders/42/pay", nil)
	r.Header.Set("Idempotency-Key", idempotencyKey)
	router.ServeHTTP(w, r)
	return w.Result()
}

func TestSecondRequestGets429(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		router := newRouter(memlock.New(), time.Minute)
		first := make(chan *http.Response)
		go func() { first <- pay(router, "k1") }()
		synctest.Wait() // The first handler now holds the key.

		assert.Equal(t, 429, pay(router, "k2").StatusCode)
		assert.Equal(t, 201, (<-first).StatusCode)
	})
}

func TestLostLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks, response := memlock.New(), make(chan *http.Response)
		go func() { response <- pay(newRouter(locks, time.Minute), "k1") }()
		synctest.Wait() // The handler now waits for its provider.

		held, err := locks.Inspect(t.Context(), lock.Query{})
		require.NoError(t, err)
		require.NotEmpty(t, held.Keys)
		_, err = locks.ForceRelease(t.Context(), held.Keys[0].ID)
		require.NoError(t, err)
		assert.Equal(t, 503, (<-response).StatusCode)
	})
}

type downLocker struct{ *memlock.Locker }

func (downLocker) Acquire(context.Context, string, lock.Options) (lock.Lease, error) {
	return nil, lock.ErrUnavailable
}

func TestOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		assert.Equal(t, 503, pay(newRouter(downLocker{memlock.New()}, 0), "k1").StatusCode)
	})
}

func TestRetryOnAnotherPod(t *testing.T) {
	client := redis.NewClient(&redis.Options{Addr: miniredis.RunT(t).Addr()})
	defer client.Close()
	for _, replayed := range []string{"", "true"} {
		locks, err := redsynclock.New(client)
		require.NoError(t, err)
		assert.Equal(t, replayed, pay(newRouter(locks, 0), "k1").Header.Get("Idempotency-Replayed"))
		require.NoError(t, locks.Close())
	}
}
