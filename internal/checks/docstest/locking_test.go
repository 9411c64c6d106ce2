package docstest_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// This file runs the code of docs/guides/locking.md.

var asAnn = sitetest.Set("X-User-ID", "ann")

func TestProgramLocksTheUserAndTheSession(t *testing.T) {
	server, addr := redistest.Start(t), redistest.FreeAddr(t)
	program := exec.Command(proctest.Build(t, "github.com/reqlock/reqlock/internal/checks/docstest/testdata/oneroute"))
	program.Env = append(os.Environ(), "REDIS_ADDR="+server.Addr(), "ADDR="+addr)
	proctest.Start(t, program)

	send := func(session string, changes ...sitetest.Change) sitetest.Answer {
		return sitetest.Post(http.DefaultClient, "http://"+addr+"/sessions/"+session+"/messages", changes...)
	}
	require.Eventually(t, func() bool { return send("1").Err == nil }, testkit.LongTimeout, 10*time.Millisecond)
	require.NoError(t, server.Client().Set(t.Context(), "reqlock:mutex:ann:1", "another pod", time.Hour).Err())

	assert.Contains(t, send("1").Text, `"reason":"no_key"`)
	assert.Contains(t, send("1", asAnn).Text, `"reason":"busy"`)
	assert.Equal(t, "sent\n", send("2", asAnn).Text)
}

func TestGinRouteLocksTheUserAndTheSession(t *testing.T) {
	gin.SetMode(gin.TestMode)
	synctest.Test(t, func(t *testing.T) {
		router := oneGinRoute(lockerHolding(t, "ann:1"), sessionKey())
		assert.Equal(t, http.StatusTooManyRequests, call(router, "POST /sessions/1/messages", asAnn).Code)
		assert.Equal(t, http.StatusOK, call(router, "POST /sessions/2/messages", asAnn).Code)
	})
}

func TestTunedGuardUsesItsTTL(t *testing.T) {
	rdb := redistest.Start(t).Client()
	var ttl time.Duration
	readTTL := http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { ttl = rdb.PTTL(r.Context(), "reqlock:mutex:/").Val() })

	require.NoError(t, tunedGuard(rdb, keyfuncs.Path, func(guarded func(http.Handler) http.Handler) {
		call(guarded(readTTL), "POST /")
	}))
	assert.Greater(t, ttl, lock.DefaultTTL)
}

func TestSkippedReadsDoNotWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		handler := skipReads(lockerHolding(t, "/"), keyfuncs.Path)(respondWith(http.StatusOK))
		assert.Equal(t, http.StatusOK, call(handler, "GET /").Code)
		assert.Equal(t, http.StatusTooManyRequests, call(handler, "PUT /").Code)
	})
}

func TestCustomDenialKeepsTheStatusAndRetryAfter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		handler := customDenial(lockerHolding(t, "ann"), keyfuncs.Header("X-User-ID"))(respondWith(http.StatusOK))
		assert.Equal(t, http.StatusBadRequest, call(handler, "POST /").Code)

		busy := call(handler, "POST /", asAnn)
		assert.Equal(t, http.StatusTooManyRequests, busy.Code)
		assert.NotEmpty(t, busy.Header().Get("Retry-After"))
		assert.JSONEq(t, `{"code":"busy","message":"Your previous request is still running."}`, busy.Body.String())
	})
}

func TestConfiguredGuardReturnsAnErrorForAnInvalidOption(t *testing.T) {
	mux := http.NewServeMux()
	require.Error(t, configuredGuard(mux, memlock.New(), sessionKey(), -time.Second, writeKey))
	require.NoError(t, configuredGuard(mux, memlock.New(), sessionKey(), time.Second, writeKey))

	assert.Equal(t, "ann:1", call(mux, "POST /sessions/1/messages", asAnn).Body.String())
}

// lockerHolding returns a Locker in which key is held until the test ends.
func lockerHolding(t *testing.T, key string) lock.Locker {
	locks := memlock.New()
	lease, err := locks.Acquire(t.Context(), key, lock.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { _ = lease.Release(t.Context()) })
	return locks
}

// call serves a request such as "POST /orders".
func call(handler http.Handler, request string, changes ...sitetest.Change) *httptest.ResponseRecorder {
	method, target, _ := strings.Cut(request, " ")
	r := httptest.NewRequest(method, target, nil)
	for _, change := range changes {
		change(r)
	}

	w := httptest.NewRecorder()
	handler.ServeHTTP(w, r)
	return w
}

func writeKey(w http.ResponseWriter, r *http.Request) {
	lease, _ := lock.From(r.Context())
	fmt.Fprint(w, lease.Key())
}
