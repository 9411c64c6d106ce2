package redsynclock_test

import (
	"context"
	"crypto/rand"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
)

func fixedKey(*http.Request) (string, error) { return "key", nil }

func post(pod http.Handler, target string, idempotencyKey ...string) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, target, nil)
	for _, key := range idempotencyKey {
		r.Header.Set("Idempotency-Key", key)
	}
	pod.ServeHTTP(w, r)
	return w
}

func writeRandom(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, rand.Text()) }

// newPod returns a guard that locks with redsynclock and has one feature.
func newPod(t *testing.T, servers []*redistest.Server, feature func(store *redislock.Locker) middleware.Option, h http.HandlerFunc) http.Handler {
	var addrs []string
	for _, srv := range servers {
		addrs = append(addrs, srv.Addr())
	}
	clients := dial(t, addrs...)

	var store *redislock.Locker
	var err error
	if len(clients) == 1 {
		store, err = redislock.New(clients[0])
	} else {
		store, err = redislock.NewQuorum(clients)
	}
	require.NoError(t, err)
	t.Cleanup(func() { _ = store.Close() })

	return httplock.New(open(t, clients), fixedKey, feature(store), middleware.WithTTL(longTTL), middleware.WithObserver(ignoreEvents))(h)
}

func TestFeatures(t *testing.T) { testFeatures(t, 1) }

func testFeatures(t *testing.T, masters int) {
	t.Parallel()
	for name, test := range map[string]func(*testing.T, []*redistest.Server){
		"replay": testReplay, "quota": testQuota, "interrupt": testInterrupt, "fallback": testFallback, "join": testJoin,
	} {
		t.Run(name, func(t *testing.T) { test(t, redistest.StartMasters(t, masters)) })
	}
}

func testReplay(t *testing.T, servers []*redistest.Server) {
	feature := func(store *redislock.Locker) middleware.Option {
		return middleware.WithReplay(replay.New(store, time.Hour))
	}
	a, b := newPod(t, servers, feature, writeRandom), newPod(t, servers, feature, writeRandom)
	first := post(a, "/", "payment")
	require.Equal(t, http.StatusOK, first.Code)
	assert.Equal(t, first.Body.String(), post(b, "/", "payment").Body.String())
}

func testQuota(t *testing.T, servers []*redistest.Server) {
	limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Requests(1, time.Hour)} }
	feature := func(store *redislock.Locker) middleware.Option {
		return middleware.WithQuota(quota.New(store, fixedKey, limits))
	}
	assert.Equal(t, http.StatusOK, post(newPod(t, servers, feature, writeRandom), "/").Code)
	assert.Equal(t, http.StatusTooManyRequests, post(newPod(t, servers, feature, writeRandom), "/").Code)
}

// The interrupt must arrive before the holder's first renewal.
func testInterrupt(t *testing.T, servers []*redistest.Server) {
	feature := func(*redislock.Locker) middleware.Option { return middleware.WithInterrupt(patience) }
	running, done := make(chan context.Context), make(chan struct{})
	a := newPod(t, servers, feature, func(_ http.ResponseWriter, r *http.Request) {
		running <- r.Context()
		<-r.Context().Done()
	})
	go func() { defer close(done); post(a, "/old") }()
	old := <-running
	require.Equal(t, http.StatusOK, post(newPod(t, servers, feature, writeRandom), "/new").Code)
	assert.ErrorIs(t, context.Cause(old), lock.ErrInterrupted)
	<-done
}

func testFallback(t *testing.T, servers []*redistest.Server) {
	pod := newPod(t, servers, func(*redislock.Locker) middleware.Option { return middleware.WithFallback(memlock.New()) }, writeRandom)
	assert.Equal(t, http.StatusOK, post(pod, "/").Code)
	for _, srv := range servers {
		srv.Kill()
	}
	assert.Equal(t, http.StatusOK, post(pod, "/").Code)
}

func testJoin(t *testing.T, servers []*redistest.Server) {
	finish := make(chan struct{})
	feature := func(*redislock.Locker) middleware.Option { return middleware.WithJoin(join.New(nil)) }
	pod := httptest.NewServer(newPod(t, servers, feature, func(w http.ResponseWriter, r *http.Request) {
		writeRandom(w, r)
		assert.NoError(t, http.NewResponseController(w).Flush())
		<-finish
	}))
	defer pod.Close()
	defer close(finish)

	var starts [2][16]byte
	for i := range starts {
		res, err := pod.Client().Post(pod.URL, "", nil)
		require.NoError(t, err)
		defer res.Body.Close()
		_, err = io.ReadFull(res.Body, starts[i][:])
		require.NoError(t, err)
	}
	assert.Equal(t, starts[0], starts[1])
}
