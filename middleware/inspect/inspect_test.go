package inspect_test

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/inspecttest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/inspect"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// newHandler returns an inspector that admits all requests without a Stranger header.
func newHandler(t testing.TB, locks lock.Locker, opts ...inspect.Option) http.Handler {
	t.Helper()
	opts = append([]inspect.Option{inspect.WithLogger(slog.New(slog.DiscardHandler))}, opts...)
	h, err := inspect.New(locks, func(r *http.Request) bool { return r.Header.Get("Stranger") == "" }, opts...)
	require.NoError(t, err)
	return h
}

func send(h http.Handler, method, query, form string, headers ...string) *httptest.ResponseRecorder {
	r := httptest.NewRequest(method, "/any/path?"+query, strings.NewReader(form))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	for _, header := range headers {
		name, value, _ := strings.Cut(header, ": ")
		r.Header.Set(name, value)
	}
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w
}

func get(h http.Handler, query string, headers ...string) *httptest.ResponseRecorder {
	return send(h, http.MethodGet, query, "", headers...)
}

func post(h http.Handler, query, form string, headers ...string) *httptest.ResponseRecorder {
	return send(h, http.MethodPost, query, form, headers...)
}

type keyList struct {
	Keys []struct {
		Key, Readable, ID string
		Fence             uint64
	}
	Next string
}

func list(t *testing.T, h http.Handler, query string) (l keyList) {
	t.Helper()
	w := get(h, query, "Accept: application/json")
	require.Equal(t, http.StatusOK, w.Code, w.Body)
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &l))
	return l
}

func TestNewReportsAllProblems(t *testing.T) {
	_, err := inspect.New(lock.Open, nil, nil, inspect.WithHiddenKeys([]byte("short")), inspect.WithLogger(nil))
	for _, want := range []string{"lock.Inspector", "authorization", "option 1 of 3", "5 bytes", "logger"} {
		assert.ErrorContains(t, err, want)
	}
}

func TestFilterAndPaging(t *testing.T) {
	locks := memlock.New()
	h := newHandler(t, locks)
	require.JSONEq(t, `{"keys":[]}`, get(h, "format=json").Body.String())
	require.Contains(t, get(h, "").Body.String(), "No key is held")
	inspecttest.Hold(t, locks, "a1")
	inspecttest.Hold(t, locks, "b")
	lease := inspecttest.Hold(t, locks, "a2")

	cursor := list(t, h, "prefix=a&limit=1").Next
	last := list(t, h, "prefix=a&limit=1&cursor="+cursor)
	require.Equal(t, "a2", last.Keys[0].Key)
	require.Equal(t, lease.Fence(), last.Keys[0].Fence)
	require.Empty(t, last.Next)

	page := get(h, "prefix=a&limit=1").Body.String()
	require.Contains(t, page, `href="?cursor=`+cursor+`&amp;limit=1&amp;prefix=a"`)
	require.NotContains(t, page, "Interrupt")
}

func TestSearchFindsReadableKeys(t *testing.T) {
	locks := memlock.New()
	h := newHandler(t, locks)
	for i := range lock.MaxQueryLimit + 1 { // These keys fill the Locker's first page.
		inspecttest.Hold(t, locks, fmt.Sprint("a", i))
	}
	const stored, readable = "header%3Aalice%253A100%2525:tabs", "header:alice:100%:tabs"
	inspecttest.Hold(t, locks, stored)

	for _, text := range []string{"alice", "header:alice", readable, stored} {
		found := list(t, h, url.Values{"search": {text}}.Encode())
		require.Len(t, found.Keys, 1, text)
		assert.Equal(t, stored, found.Keys[0].Key)
		assert.Equal(t, readable, found.Keys[0].Readable)
	}

	assert.Contains(t, get(h, "search=alice").Body.String(), `title="`+stored+`">`+readable+"<")
	assert.Contains(t, get(h, "search=bob").Body.String(), "No held key matches")
	assert.Empty(t, list(t, h, "prefix=alice").Keys)
}

func TestKeysStayText(t *testing.T) {
	for key, want := range map[string]string{
		`"><script>`:             "&#34;&gt;&lt;script&gt;",
		"a\u202e\xff":            `&#34;a\u202e\xff&#34;`,
		strings.Repeat("é", 600): strings.Repeat("é", 512) + "…",
	} {
		locks := memlock.New()
		inspecttest.Hold(t, locks, key)
		page := get(newHandler(t, locks), url.Values{"prefix": {key}, "search": {key}, "result": {key}}.Encode()).Body.String()
		assert.Contains(t, page, ">"+want+"<")
		assert.NotContains(t, page, "<script")
	}
}

func TestActions(t *testing.T) {
	locks := memlock.New()
	var log strings.Builder
	h := newHandler(t, locks, inspect.WithActions(), inspect.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
	lease := inspecttest.Hold(t, locks, "key")
	form := "id=" + list(t, h, "").Keys[0].ID + "&action="

	w := post(h, "prefix=k", form+"interrupt", "Sec-Fetch-Site: same-origin")
	require.Equal(t, http.StatusSeeOther, w.Code)
	require.Equal(t, "?prefix=k&result=interrupted", w.Header().Get("Location"))
	require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrInterrupted)

	require.JSONEq(t, `{"result":"released"}`, post(h, "format=json", form+"release").Body.String())
	require.Regexp(t, `action=release lease=\w+:key confirmed=true`, log.String())
	require.Equal(t, http.StatusConflict, post(h, "format=json", form+"release").Code)
}

func TestOtherRequestsChangeNothing(t *testing.T) {
	locks := memlock.New()
	h := newHandler(t, locks, inspect.WithActions())
	lease := inspecttest.Hold(t, locks, "key")
	release := "action=release&id=" + list(t, h, "").Keys[0].ID

	for name, tt := range map[string]struct {
		got  *httptest.ResponseRecorder
		want int
	}{
		"unauthorized list":   {get(h, "", "Stranger: yes"), 403},
		"unauthorized action": {post(h, "", release, "Stranger: yes"), 403},
		"another site":        {post(h, "", release, "Sec-Fetch-Site: cross-site"), 403},
		"another origin":      {post(h, "", release, "Origin: https://other.example"), 403},
		"read-only":           {post(newHandler(t, locks), "", release), 405},
		"PUT":                 {send(h, http.MethodPut, "", release), 405},
		"action in a GET":     {get(h, release), 200},
		"unknown action":      {post(h, "", "action=delete&"+release), 400},
		"missing ID":          {post(h, "", "action=release"), 400},
		"large form":          {post(h, "", release+"&x="+strings.Repeat("x", 2<<20)), 400},
		"limit too low":       {get(h, "limit=0"), 400},
		"limit too high":      {get(h, "limit=1001"), 400},
		"malformed cursor":    {get(h, "cursor=!"), 400},
		"malformed query":     {get(h, "prefix=%"), 400},
	} {
		assert.Equal(t, tt.want, tt.got.Code, name)
	}
	require.NoError(t, lease.Context().Err())
}

func TestHiddenKeys(t *testing.T) {
	locks := memlock.New()
	pod := func(secret string) http.Handler {
		return newHandler(t, locks, inspect.WithActions(), inspect.WithHiddenKeys([]byte(secret)))
	}
	h, peer, other := pod("0123456789abcdef"), pod("0123456789abcdef"), pod("fedcba9876543210")
	lease := inspecttest.Hold(t, locks, "alice:1")
	inspecttest.Hold(t, locks, "alice:2")

	require.NotContains(t, get(h, "").Body.String(), "alice:")
	first := list(t, h, "limit=1")
	for _, text := range []string{first.Keys[0].ID, first.Next} {
		raw, err := base64.RawURLEncoding.DecodeString(text)
		require.NoError(t, err)
		require.NotContains(t, string(raw), "alice")
	}
	require.Equal(t, http.StatusBadRequest, get(h, "prefix=a").Code)
	require.Equal(t, http.StatusBadRequest, get(h, "search=a").Code)
	require.Equal(t, http.StatusBadRequest, get(other, "cursor="+first.Next).Code)
	require.NotEqual(t, first.Keys[0].Key, list(t, other, "").Keys[0].Key)

	require.Equal(t, first.Keys[0].Key, list(t, peer, "").Keys[0].Key)
	require.Len(t, list(t, peer, "cursor="+first.Next).Keys, 1)
	post(peer, "", "action=release&id="+first.Keys[0].ID)
	require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrLost)
}

func TestLoopback(t *testing.T) {
	for _, tt := range []struct {
		client, host, header string
		want                 bool
	}{
		{"127.0.0.1:1", "localhost:8080", "Accept", true},
		{"[::1]:1", "[::1]", "Accept", true},
		{"192.0.2.1:1", "localhost", "Accept", false},
		{"@", "localhost", "Accept", false},
		{"127.0.0.1:1", "rebound.example", "Accept", false},
		{"127.0.0.1:1", "localhost", "X-Forwarded-For", false},
	} {
		r := &http.Request{RemoteAddr: tt.client, Host: tt.host, Header: http.Header{tt.header: {""}}}
		assert.Equal(t, tt.want, inspect.Loopback(r), "%+v", tt)
	}
}

// commandTimeout is shorter than testkit.LongTimeout, because TestSilentRedisGives503 waits for it.
const commandTimeout = 2 * time.Second

// An opener returns a Locker on one client, or on a quorum of several.
type opener func(testing.TB, lock.Observer, ...redis.UniversalClient) inspecttest.Locker

var redisLockers = map[string]opener{"redislock": openRedislock, "redsynclock": openRedsynclock}

func ignoreEvents(context.Context, lock.Event) {}

func openRedislock(t testing.TB, observe lock.Observer, clients ...redis.UniversalClient) inspecttest.Locker {
	var l *redislock.Locker
	var err error
	if len(clients) == 1 {
		l, err = redislock.New(clients[0], redislock.WithObserver(observe), redislock.WithTimeout(commandTimeout))
	} else {
		l, err = redislock.NewQuorum(clients, redislock.WithObserver(observe), redislock.WithTimeout(commandTimeout))
	}
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	return l
}

func openRedsynclock(t testing.TB, observe lock.Observer, clients ...redis.UniversalClient) inspecttest.Locker {
	var l *redsynclock.Locker
	var err error
	if len(clients) == 1 {
		l, err = redsynclock.New(clients[0], redsynclock.WithObserver(observe), redsynclock.WithTimeout(commandTimeout))
	} else {
		l, err = redsynclock.NewQuorum(clients, redsynclock.WithObserver(observe), redsynclock.WithTimeout(commandTimeout))
	}
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	return l
}

func TestForbiddenScanIsLoggedButIsNotAnOutage(t *testing.T) {
	for name, open := range redisLockers {
		t.Run(name, func(t *testing.T) {
			client := redistest.Start(t, "user default on nopass ~* &* +@all -scan").Client()
			locks := open(t, func(_ context.Context, e lock.Event) { t.Errorf("unexpected event %T%v", e, e) }, client)
			var log strings.Builder

			w := get(newHandler(t, locks, inspect.WithLogger(slog.New(slog.NewTextHandler(&log, nil)))), "")
			require.Equal(t, http.StatusServiceUnavailable, w.Code)
			require.NotContains(t, w.Body.String(), "NOPERM")
			require.Contains(t, log.String(), "SCAN: NOPERM")

			inspecttest.Hold(t, locks, "key")
		})
	}
}

func TestSilentRedisGives503(t *testing.T) {
	for name, open := range redisLockers {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			srv := redistest.Start(t)
			locks := open(t, ignoreEvents, srv.Client())
			inspecttest.Hold(t, locks, "key")
			h := newHandler(t, locks, inspect.WithActions())
			id := list(t, h, "").Keys[0].ID

			srv.Pause()
			defer srv.Resume()
			require.Equal(t, http.StatusServiceUnavailable, get(h, "").Code)
			require.Equal(t, http.StatusServiceUnavailable, post(h, "", "action=release&id="+id).Code)
		})
	}
}

// BenchmarkPage renders the first page while 5,000 keys are held.
func BenchmarkPage(b *testing.B) {
	b.Run("memlock", func(b *testing.B) { benchmarkPage(b, memlock.New()) })
	for name, open := range redisLockers {
		b.Run(name, func(b *testing.B) { benchmarkPage(b, open(b, ignoreEvents, redistest.Start(b).Client())) })
	}
}

func benchmarkPage(b *testing.B, locks lock.Locker) {
	for i := range 5000 {
		_, err := locks.Acquire(b.Context(), "user:"+strconv.Itoa(i), lock.Options{TTL: time.Hour})
		require.NoError(b, err)
	}
	h := newHandler(b, locks, inspect.WithActions())
	b.ReportAllocs()
	for b.Loop() {
		require.Equal(b, lock.DefaultQueryLimit, strings.Count(get(h, "").Body.String(), ">user:"))
	}
}
