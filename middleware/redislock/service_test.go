package redislock_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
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
	client *http.Client
	url    string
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
	a := sitetest.Post(s.client, s.url+"/"+key, sitetest.Body("{}"), sitetest.Context(s.t.Context()))
	return response{a, watch.Stop()}
}

// postLater sends the request in the background.
func (s *service) postLater(key string) <-chan response {
	responses := make(chan response, 1)
	go func() { responses <- s.post(key) }()
	return responses
}

// serve starts a service in the bubble, with a Locker on f.link.
func (f *fake) serve(poolSize int, handler http.HandlerFunc, opts ...middleware.Option) *service {
	s, guarded := newService(f.t, f.pool(poolSize), defaultTimeout, handler, opts...)
	s.client, _ = bubble.Serve(f.t, &http.Server{Handler: guarded})
	s.url = "http://pod"
	settle()
	return s
}

// newService returns a service without a server, and its guarded handler.
func newService(t testing.TB, client *redis.Client, option redislock.Option, handler http.HandlerFunc, opts ...middleware.Option) (*service, http.Handler) {
	s := &service{t: t, log: new(syncBuffer)}
	observer := lock.LogTo(slog.New(slog.NewTextHandler(s.log, nil)))
	s.locks = open(t, client, option, redislock.WithObserver(observer))
	guard := httplock.New(s.locks, keyfuncs.Path, append([]middleware.Option{middleware.WithObserver(observer)}, opts...)...)
	return s, guard(handler)
}

func serve(t testing.TB, client *redis.Client, handler http.HandlerFunc, opts ...middleware.Option) *service {
	t.Helper()
	return serveWith(t, client, longTimeout, handler, opts...)
}

// serveWith is serve with an option for the Locker.
func serveWith(t testing.TB, client *redis.Client, option redislock.Option, handler http.HandlerFunc, opts ...middleware.Option) *service {
	t.Helper()
	s, guarded := newService(t, client, option, handler, opts...)
	server := sitetest.Serve(t, guarded, false)
	s.client, s.url = server.Client(), server.URL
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

// requireOutcome sends concurrent requests during a failure, and then calls end. log is the pattern of the
// one expected warning. If log is "", the failure is harmless, and must cause no error and no warning.
func (s *service) requireOutcome(log string, end func()) {
	var all sync.WaitGroup
	for i := range 20 { // three requests share a key, and the others have their own
		all.Go(func() {
			a := s.post(fmt.Sprint(min(17, i)))
			if log == "" {
				a.assertServed(s.t)
			} else {
				a.assertUnavailable(s.t)
			}
		})
	}
	all.Wait()
	end()

	if log == "" {
		require.Empty(s.t, s.warnings())
		require.NotContains(s.t, s.log.String(), "available again")
		return
	}

	s.awaitRecovery()
	s.requireOneWarning(log)
}

// While the network fails, clients get a 503 within a second. After the recovery, requests succeed again.
func TestNetworkFailuresReturn503AndLogOneWarning(t *testing.T) {
	for _, tt := range []struct {
		name  string
		begin func(*fake)
		log   string
	}{
		{"slow", func(f *fake) { f.delay(150 * time.Millisecond) }, ""},
		{"refused", (*fake).disconnect, "connection refused"},
		{"silent", (*fake).silence, "timeout|deadline exceeded"},
		{"no replies", (*fake).holdReplies, "timeout"},
	} {
		for _, poolSize := range []int{2, 40} { // with and without shared round trips
			runInBubble(t, fmt.Sprint(tt.name, ", pool of ", poolSize), func(t *testing.T, f *fake) {
				s := f.serve(poolSize, respondDone)
				s.post("warm").assertServed(t)

				tt.begin(f)
				s.requireOutcome(tt.log, f.heal)
			})
		}
	}
}

// This is the previous test for the failures that need a real server.
func TestServerFailuresReturn503AndLogOneWarning(t *testing.T) {
	t.Parallel()
	for _, f := range []struct {
		failure
		log string
	}{
		{flushed, ""},
		{clientsKilled, ""},
		{restarted, ""},
		{killed, "EOF|reset|refused|broken pipe"},
		{outOfMemory, "OOM"},
		{replica, "READONLY"},
		{busyScript, "BUSY"},
		{noScripts, "NOPERM"},
	} {
		t.Run(f.name, func(t *testing.T) {
			t.Parallel()
			b := startBackend(t)
			s := serveWith(t, dialPool(t, b.Addr(), 2), redislock.WithRestartGrace(0), respondDone)
			s.post("warm").assertServed(t)
			awaitWarm(t, 1, b.Server)

			f.begin(t, b)
			s.requireOutcome(f.log, func() {
				if f.over != nil {
					f.over(t, b)
				}
			})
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

// A server that is out of memory renews leases and refuses new locks. The successful
// renewals must not split that into several outages.
func TestRenewalsDoNotEndAnOutOfMemoryOutage(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		seen := new(guardtest.Events)
		l := f.open(redislock.WithObserver(seen.Observe))
		held := acquire(t, l, "held", lock.Options{TTL: time.Second})

		f.refuse("set", "OOM command not allowed")
		for range 3 {
			requireAcquireFails(t, l, "key", lock.Options{})
			requireAlive(t, held, 2*time.Second)
		}
		require.Len(t, seen.All(), 1)

		f.heal()
		requireRecovered(t, l, "key")
		guardtest.Await[lock.BackendRecovered](t, seen)
	})
}

// A server that is out of memory renews a lease, and a replica does not. Closed connections cause no event.
func TestRenewalOnAServerThatRefusesWrites(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	seen := new(guardtest.Events)
	l := open(t, b.Client(), redislock.WithObserver(seen.Observe))
	lease := acquire(t, l, "key", lock.Options{TTL: 3 * time.Second})
	awaitWarm(t, 1, b.Server)

	clientsKilled.begin(t, b)
	outOfMemory.begin(t, b)
	left := func() time.Duration { return b.Client().PTTL(t.Context(), lockKey("key")).Val() }
	require.True(t, b.Client().PExpire(t.Context(), lockKey("key"), longTTL).Val())
	eventually(t, func() bool { return left() <= 3*time.Second })
	require.Empty(t, seen.All())
	outOfMemory.over(t, b)

	replica.begin(t, b)
	require.ErrorIs(t, awaitEnd(t, lease), lock.ErrExpired)
}

// Requests succeed while the connection is up. The other requests get a 503, and none is
// rejected as busy.
func TestFlappingConnectionIsOneOutage(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		s := f.serve(20, respondDone)

		for range 5 {
			f.disconnect()
			each(t, 3, func(i int) { s.post(fmt.Sprint(i)).assertUnavailable(t) })
			f.heal()
			time.Sleep(500 * time.Millisecond) // the circuit breaker closes, but the server has not recovered yet
			each(t, 3, func(i int) { s.post(fmt.Sprint(i)).assertServed(t) })
		}

		s.awaitRecovery()
		s.requireOneWarning("")
	})
}

// If Redis fails while the handler runs, the lease either survives or ends within its TTL.
// If the lease ends, the handler's context is cancelled and the client gets a 503.
func TestFailuresWhileTheLockIsHeld(t *testing.T) {
	const ttl = 3 * time.Second

	for _, tt := range []struct {
		name   string
		begin  func(*fake)
		lost   error         // nil if the lease survives
		within time.Duration // the time until the response
	}{
		{"restarted", (*fake).restart, lock.ErrExpired, ttl/3 + ttl/10},
		{"emptied", (*fake).flushAll, lock.ErrExpired, ttl / 3},
		{"silent", (*fake).silence, lock.ErrExpired, ttl},
		{"taken by another", func(f *fake) { f.steal("/held") }, lock.ErrStolen, ttl / 3},
		{"restarted with its data", (*fake).restartWithData, nil, 2 * ttl},
		{"scripts flushed", (*fake).flushScripts, nil, 2 * ttl},
		{"cut", func(f *fake) { f.link.Cut() }, nil, 2 * ttl},
		{"slow", func(f *fake) { f.delay(300 * time.Millisecond) }, nil, 2*ttl + time.Second},
	} {
		runInBubble(t, tt.name, func(t *testing.T, f *fake) {
			causes := make(chan error, 1)
			s := f.serve(20, func(w http.ResponseWriter, r *http.Request) {
				tt.begin(f)
				if base.Sleep(r.Context(), 2*ttl) {
					respondDone(w, r)
				}
				causes <- context.Cause(r.Context())
			}, middleware.WithTTL(ttl))

			a := s.post("held")
			require.Less(t, a.took, tt.within+time.Millisecond)
			require.ErrorIs(t, <-causes, tt.lost)

			if tt.lost == nil {
				a.assertServed(t)
				require.NotContains(t, s.log.String(), "lease lost")
				require.False(t, f.locked("/held"))
				return
			}

			a.assertRejected(t, http.StatusServiceUnavailable, "lost")
			settle()
			require.Equal(t, 1, strings.Count(s.log.String(), "reqlock: lease lost"), s.log)
		})
	}
}
