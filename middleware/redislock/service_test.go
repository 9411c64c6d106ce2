package redislock_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// A service is an HTTP server with a guarded handler, and its log. The lock key is the
// request path.
type service struct {
	t      testing.TB
	locks  *redislock.Locker
	server *httptest.Server
	log    *syncBuffer
}

// warnings returns the warnings in the log, except the one about the grace period after a
// restart.
func (s *service) warnings() (found []string) {
	for line := range strings.Lines(s.log.String()) {
		if strings.Contains(line, "level=WARN") && !strings.Contains(line, "grace period") {
			found = append(found, strings.TrimSpace(line))
		}
	}
	return found
}

// requireOneWarning requires exactly one warning, which names the server and matches pattern.
func (s *service) requireOneWarning(pattern string) {
	s.t.Helper()
	require.Len(s.t, s.warnings(), 1, s.log)
	require.Contains(s.t, s.warnings()[0], "redis at 127.0.0.1:")
	require.Regexp(s.t, pattern, s.warnings()[0])
}

// awaitRecovery waits until a request succeeds and the log reports the end of the outage.
func (s *service) awaitRecovery() {
	s.t.Helper()
	require.Eventually(s.t, func() bool {
		return s.post("after").served() && strings.Contains(s.log.String(), "available again")
	}, patience, 10*time.Millisecond)
}

// awaitLog waits for a line that contains text.
func (s *service) awaitLog(text string) {
	s.t.Helper()
	require.Eventually(s.t, func() bool { return strings.Contains(s.log.String(), text) }, patience, time.Millisecond, s.log)
}

// post sends a request with a body, and reads the response.
func (s *service) post(key string) response {
	watch := testkit.StartStopwatch()
	a := sitetest.Post(s.server.Client(), s.server.URL+"/"+key, sitetest.Body("{}"), sitetest.Context(s.t.Context()))
	return response{a, watch.Stop()}
}

// postLater sends the request in the background.
func (s *service) postLater(key string) <-chan response {
	responses := make(chan response, 1)
	go func() { responses <- s.post(key) }()
	return responses
}

func serve(t testing.TB, client *redis.Client, handler http.HandlerFunc, opts ...middleware.Option) *service {
	t.Helper()
	return serveWith(t, client, longTimeout, handler, opts...)
}

// serveWith is serve with an option for the Locker.
func serveWith(t testing.TB, client *redis.Client, option redislock.Option, handler http.HandlerFunc, opts ...middleware.Option) *service {
	t.Helper()
	s := &service{t: t, log: new(syncBuffer)}
	observer := lock.LogTo(slog.New(slog.NewTextHandler(s.log, nil)))
	s.locks = open(t, client, option, redislock.WithObserver(observer))
	guard := httplock.New(s.locks, keyfuncs.Path, append([]middleware.Option{middleware.WithObserver(observer)}, opts...)...)
	s.server = sitetest.Serve(t, guard(handler), false)
	return s
}

// A response is the result of one request to a service.
type response struct {
	sitetest.Answer
	took time.Duration // without the lag
}

// assertServed asserts that the handler ran and the client got its response.
func (r response) assertServed(t testing.TB) bool {
	t.Helper()
	return assert.NoError(t, r.Err) && assert.Equal(t, http.StatusOK, r.StatusCode, r.Text) && assert.Less(t, r.took, patience)
}

// assertUnavailable asserts that the client got a 503 within a second, and that the body
// contains no internal details.
func (r response) assertUnavailable(t testing.TB) bool {
	t.Helper()
	return r.assertRejected(t, http.StatusServiceUnavailable, "unavailable") &&
		assert.Less(t, r.took, time.Second) && assert.NotEmpty(t, r.Header.Get("Retry-After")) &&
		assert.NotContains(t, r.Text, "127.0.0.1") && assert.NotContains(t, r.Text, "redis")
}

// assertRejected asserts that the client got a response with the given status and reason.
func (r response) assertRejected(t testing.TB, status int, reason string) bool {
	t.Helper()
	return assert.NoError(t, r.Err) && assert.Equal(t, status, r.StatusCode, r.Text) && assert.Contains(t, r.Text, strconv.Quote(reason))
}

func (r response) served() bool { return r.Err == nil && r.StatusCode == http.StatusOK }

func respondDone(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "done") }

// syncBuffer is a log buffer that is safe for concurrent use.
type syncBuffer struct {
	mu  sync.Mutex
	log bytes.Buffer
}

func (b *syncBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.log.Write(p)
}

func (b *syncBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.log.String()
}

func TestEvictionPolicyIsReportedOnce(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t, "maxmemory-policy volatile-lru")
	s := serve(t, server.Client(), respondDone)
	s.post("key").assertServed(t)
	// After a reconnect the Locker reads INFO again.
	require.NoError(t, server.Client().ClientKillByFilter(t.Context(), "TYPE", "normal").Err())
	s.post("key").assertServed(t)
	s.requireOneWarning("maxmemory-policy is volatile-lru.*noeviction")
}

// While Redis fails, clients get a 503 within a second. After the recovery, requests
// succeed again. The log has one warning with the cause. A harmless failure causes no
// error and no warning.
func TestFailuresReturn503AndLogOneWarning(t *testing.T) {
	t.Parallel()
	failures := []struct {
		failure
		log string // pattern of the warning, or "" if the failure is harmless
	}{
		{slow, ""},
		{flushed, ""},
		{cut, ""},
		{clientsKilled, ""},
		{restarted, ""},
		{killed, "EOF|reset|refused|broken pipe"},
		{refused, "connect: connection refused"},
		{stopped, "timeout"},
		{blackHole, "timeout"},
		{noReplies, "timeout"},
		{outOfMemory, "OOM"},
		{replica, "READONLY"},
		{busyScript, "BUSY"},
		{noScripts, "NOPERM"},
	}
	for _, f := range failures {
		if testkit.Full {
			t.Run(f.name, func(t *testing.T) {
				t.Parallel()
				f.check(t, 40, f.log) // half of the pool is for concurrent round trips
			})
		}
		t.Run(f.name+", shared round trips", func(t *testing.T) {
			t.Parallel()
			f.check(t, 2, f.log)
		})
	}
}

func TestUnusableServerLogsOneWarningWithTheCause(t *testing.T) {
	t.Parallel()
	master := redistest.Start(t)
	_, port, _ := strings.Cut(master.Addr(), ":")
	servers := []struct {
		name, config string // config is applied after the start, when the test's own client is connected
		options      redis.Options
		log          string
	}{
		{"password missing", "requirepass secret", redis.Options{}, "NOAUTH"},
		{"password wrong", "requirepass secret", redis.Options{Password: "guess"}, "WRONGPASS"},
		{"no such database", "", redis.Options{DB: 99}, "DB index is out of range"},
		{"read-only replica", "replicaof 127.0.0.1 " + port, redis.Options{}, "READONLY"},
	}
	for _, u := range servers {
		t.Run(u.name, func(t *testing.T) {
			server := redistest.Start(t)
			if u.config != "" {
				configure(t, server.Client(), u.config)
			}
			u.options.Addr = server.Addr()
			client := newClient(t, &u.options)
			s := serve(t, client, respondDone)
			for range 3 {
				s.post("key").assertUnavailable(t)
			}
			s.requireOneWarning(u.log)
		})
	}
}

// idleAfterPing counts the connections on which PING was the last command.
func idleAfterPing(t *testing.T, b backend) int {
	clients, err := b.Client().ClientList(t.Context()).Result()
	require.NoError(t, err)
	return strings.Count(clients, " cmd=ping ")
}

// A server that is out of memory renews leases and refuses new locks. The successful
// renewals must not split that into several outages.
func TestRenewalsDoNotEndAnOutOfMemoryOutage(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	started, finish := make(chan struct{}, 1), make(chan struct{})
	s := serve(t, b.Client(), func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/held" {
			started <- struct{}{}
			<-finish
		}
		respondDone(w, r)
	}, middleware.WithTTL(time.Second))
	responded := s.postLater("held")
	<-started
	outOfMemory.begin(t, b)
	for i := range 3 {
		s.post(fmt.Sprint(i)).assertUnavailable(t)
		pause(1500 * time.Millisecond) // several renewals
	}
	s.requireOneWarning("OOM")
	require.NotContains(t, s.log.String(), "available again")
	close(finish)
	(<-responded).assertServed(t)
	outOfMemory.over(t, b)
	s.awaitRecovery()
}

// Requests succeed while the connection is up. The other requests get a 503, and none is
// rejected as busy.
func TestFlappingConnectionIsOneOutage(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	s := serve(t, dial(t, b.proxy.Addr()), respondDone)
	s.post("warm").assertServed(t)
	const clients = 3
	var served, unavailable atomic.Int32
	flapping, stop := context.WithCancel(t.Context())
	defer stop()
	var all sync.WaitGroup
	for i := range clients {
		all.Go(func() {
			for flapping.Err() == nil {
				a := s.post(fmt.Sprint(i))
				switch {
				case a.served():
					served.Add(1)
				case a.assertUnavailable(t):
					unavailable.Add(1)
				}
				pause(5 * time.Millisecond)
			}
		})
	}
	for range 5 {
		for _, count := range []*atomic.Int32{&unavailable, &served} {
			before := count.Load()
			b.proxy.Refuse(count == &unavailable)
			b.proxy.CutAll()
			eventually(t, func() bool { return count.Load() > before+clients })
		}
	}
	stop()
	all.Wait()
	s.awaitRecovery()
	s.requireOneWarning("")
}

// If Redis fails while the handler runs, the lease either survives or ends within its TTL.
// If the lease ends, the handler's context is cancelled and the client gets a 503.
func TestFailuresWhileTheLockIsHeld(t *testing.T) {
	t.Parallel()
	failures := []struct {
		failure
		config string
		lost   error // nil if the lease survives
	}{
		{restarted, "appendonly no", lock.ErrExpired},
		{emptied, "", lock.ErrExpired},
		{blackHole, "", lock.ErrExpired},
		{replica, "", lock.ErrExpired},
		{takenByAnother, "", lock.ErrStolen},
		{restarted, "appendonly yes", nil},
		{outOfMemory, "", nil},
		{flushed, "", nil},
		{clientsKilled, "", nil},
		{slow, "", nil},
	}
	for _, f := range failures {
		t.Run(strings.TrimSpace(f.name+" "+f.config), func(t *testing.T) {
			t.Parallel()
			ttl := time.Second
			if f.lost == nil {
				ttl = 3 * time.Second // outlasts a slow restart
			}
			b := startBackend(t, f.config)
			started, finish := make(chan lock.Lease, 1), make(chan struct{})
			s := serve(t, dial(t, b.proxy.Addr()), func(w http.ResponseWriter, r *http.Request) {
				lease, _ := lock.From(r.Context())
				started <- lease
				select {
				case <-finish:
					respondDone(w, r)
				case <-r.Context().Done():
				case <-t.Context().Done(): // otherwise a failed test cannot close its server
				}
			}, middleware.WithTTL(ttl))
			responded := s.postLater("held")
			var lease lock.Lease
			select {
			case lease = <-started:
			case a := <-responded:
				require.Fail(t, "the request was rejected", "%+v", a)
			}
			// The failure must come after the Locker's warm-up. Its two pings share a
			// connection if the first has finished before the second starts.
			require.Eventually(t, func() bool { return idleAfterPing(t, b) >= 1 }, patience, time.Millisecond)
			f.begin(t, b)
			if f.lost == nil {
				select {
				case a := <-responded:
					require.Fail(t, "the response arrived before the handler finished", "%+v", a)
				case <-time.After(ttl):
				}
				close(finish)
				(<-responded).assertServed(t)
				if f.name != restarted.name { // a renewal can fail during the restart
					require.Empty(t, s.log.String())
				}
				require.Eventually(t, func() bool { return len(b.Keys("*:lock")) == 0 }, patience, time.Millisecond)
				return
			}
			start := time.Now()
			a := <-responded
			require.Less(t, time.Since(start), ttl+time.Second)
			require.ErrorIs(t, context.Cause(lease.Context()), f.lost)
			a.assertRejected(t, http.StatusServiceUnavailable, "lost")
			s.awaitLog("reqlock: lease lost")
			require.Equal(t, 1, strings.Count(s.log.String(), "reqlock: lease lost"), s.log)
			if f.over != nil {
				f.over(t, b)
			}
		})
	}
}
