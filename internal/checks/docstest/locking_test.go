package docstest_test

import (
	"context"
	"database/sql"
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
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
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

func TestTableOfKeyFunctionsIsTrue(t *testing.T) {
	gin.SetMode(gin.TestMode)
	cases := []struct {
		key    keyfuncs.Func
		want   string
		change sitetest.Change
	}{
		{keyfuncs.PathValue("order"), "42", asAnn},
		{keyfuncs.Header("X-User-ID"), "ann", asAnn},
		{keyfuncs.Query("session"), "s1", asAnn},
		{keyfuncs.JSON("cart.id"), "7", sitetest.Body(`{"cart":{"id":7}}`)},
		{keyfuncs.FormValue("coupon"), "SALE", sitetest.Body("coupon=SALE")},
		{ginlock.Value("userID"), "ann", asAnn},
		{keyfuncs.Cookie("session"), "2bb80d…", sitetest.Set("Cookie", "session=secret")},
		{keyfuncs.Bearer, "2bb80d…", sitetest.Set("Authorization", "Bearer secret")},
		{keyfuncs.Hash(keyfuncs.Header("X-API-Key")), "2bb80d…", sitetest.Set("X-API-Key", "secret")},
		{keyfuncs.RemoteIP(), "192.0.2.1", asAnn},
		{keyfuncs.Path, "/orders/42", asAnn},
		{keyfuncs.Join(keyfuncs.Const("user"), ginlock.Value("userID")), "user:ann", asAnn},
		{keyfuncs.FirstOf(keyfuncs.Header("X-Session"), keyfuncs.Query("session")), "s1", asAnn},
	}

	identify := func(c *gin.Context) { c.Set("userID", "ann") }
	form := sitetest.Set("Content-Type", "application/x-www-form-urlencoded")
	for _, c := range cases {
		router := gin.New()
		router.POST("/orders/:order", identify, ginlock.New(memlock.New(), c.key), gin.WrapF(writeKey))
		key := call(router, "POST /orders/42?session=s1", form, c.change).Body.String()
		assert.Regexp(t, "^"+strings.ReplaceAll(c.want, "…", ".+")+"$", key)
	}

	source := read(t, "locking_test.go")
	_, sources, _ := strings.Cut(read(t, "../../../docs/guides/locking.md"), "read a value from the request:")
	_, rows := firstTable(t, sources)
	require.Len(t, rows, len(cases))
	for _, row := range rows {
		assert.True(t, strings.Contains(source, fmt.Sprintf("{%s, %q,", row[1], row[2])), "no case for the row %q", row)
	}
}

func TestKeyHasTheUserOfTheContext(t *testing.T) {
	authenticate := func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), userIDKey{}, r.Header.Get("X-User-ID"))))
		})
	}
	mux := http.NewServeMux()
	userFromContext(mux, memlock.New(), authenticate, writeKey)

	assert.Equal(t, "user:ann", call(mux, "POST /checkout", asAnn).Body.String())
	assert.Equal(t, http.StatusBadRequest, call(mux, "POST /checkout").Code)
}

func TestGuestSharesNoKeyWithAGuestOrAUser(t *testing.T) {
	gin.SetMode(gin.TestMode)
	router := gin.New()
	router.POST("/", identifyGuest, ginlock.New(memlock.New(), ginlock.Value("userID")), gin.WrapF(writeKey))
	keyOfGuest := func(id string) string {
		return call(router, "POST /", sitetest.Set("Cookie", "guest="+id)).Body.String()
	}

	assert.Regexp(t, "^guest:", keyOfGuest("ann"))
	assert.NotEqual(t, keyOfGuest("1"), keyOfGuest("2"))
	assert.Equal(t, http.StatusUnauthorized, call(router, "POST /").Code)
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

func TestConfiguredGuardStopsItsHandler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mux := http.NewServeMux()
		require.Error(t, configuredGuard(mux, memlock.New(), sessionKey(), -time.Second, writeKey))
		require.NoError(t, configuredGuard(mux, memlock.New(), sessionKey(), time.Second, workFor(time.Hour)))

		time.AfterFunc(time.Second, func() { call(mux, "POST /sessions/1/stop", asAnn) })
		assert.Equal(t, http.StatusConflict, call(mux, "POST /sessions/1/messages", asAnn).Code)
	})
}

func TestFenceRejectsTheOlderHolder(t *testing.T) {
	db := databaseWithRow(t, "orders", "status text, fence bigint NOT NULL DEFAULT 0")
	locks := memlock.New()
	nextHolder := func() context.Context {
		lease, err := locks.Acquire(t.Context(), "order:1", lock.Options{})
		require.NoError(t, err)
		defer lease.Release(t.Context())
		return context.WithoutCancel(lease.Context()) // A paused pod has not seen the cancellation.
	}
	older := nextHolder()
	newer := nextHolder()

	for _, holder := range []context.Context{newer, older, newer} {
		tx, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		written, err := setStatus(holder, tx, "1", "paid")
		require.NoError(t, err)
		require.NoError(t, tx.Commit())
		assert.Equal(t, holder == newer, written)
	}
}

func TestVersionCheckRejectsTheDelayedSave(t *testing.T) {
	const delayed = 2
	db := databaseWithRow(t, "documents", "body text, version bigint NOT NULL DEFAULT 0")
	for _, version := range []int64{1, 3, delayed} {
		saved, err := save(t.Context(), db, "1", "text", version)
		require.NoError(t, err)
		assert.Equal(t, version != delayed, saved)
	}
}

// databaseWithRow returns a database with one table, whose only row has the id 1.
func databaseWithRow(t *testing.T, table, columns string) *sql.DB {
	url := pgtest.Database(t)
	pgtest.Exec(t, url, "CREATE TABLE "+table+" (id text, "+columns+")")
	pgtest.Exec(t, url, "INSERT INTO "+table+" VALUES ('1')")

	db, err := sql.Open("pgx", url)
	require.NoError(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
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
