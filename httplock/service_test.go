package httplock_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// A service is an HTTP server with a guarded handler. It records violations of mutual exclusion and
// of fence order. The key is the path.
type service struct {
	t    testing.TB
	url  string
	work func(key string) // body of the handler; nil: a sleep of 2 ms

	mu          sync.Mutex
	running     map[string]int    // number of running handlers by key
	fences      map[string]uint64 // latest fence by key
	overlaps    int               // handlers that overlapped with another handler
	unfenced    int               // handlers without a fence
	staleFences int               // handlers whose fence did not rise
}

func serve(t testing.TB, client redis.UniversalClient, opts ...middleware.Option) *service {
	t.Helper()
	quiet := func(context.Context, lock.Event) {}
	locks, err := redislock.New(client, redislock.WithObserver(quiet))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, locks.Close()) })

	s := &service{t: t, running: make(map[string]int), fences: make(map[string]uint64)}
	guard := httplock.New(locks, keyfuncs.Path, append([]middleware.Option{middleware.WithObserver(quiet), middleware.WithTTL(outageTTL)}, opts...)...)
	paths := http.NewServeMux()
	paths.Handle("/", guard(s))
	paths.HandleFunc("/"+unguarded, func(w http.ResponseWriter, _ *http.Request) { time.Sleep(2 * time.Millisecond) })

	server := httptest.NewServer(paths)
	t.Cleanup(server.Close)
	s.url = server.URL
	return s
}

const outageTTL = 2 * time.Second

// unguarded is the path of an equivalent handler without a guard.
const unguarded = "unguarded"

func (s *service) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	lease, ok := lock.From(r.Context())
	assert.True(s.t, ok)
	key := lease.Key()

	s.mu.Lock()
	if s.running[key]++; s.running[key] > 1 {
		s.overlaps++
	}
	switch fence := lease.Fence(); {
	case fence == 0:
		s.unfenced++
	case fence <= s.fences[key]:
		s.staleFences++
	default:
		s.fences[key] = fence
	}
	s.mu.Unlock()

	if s.work != nil {
		s.work(key)
	} else {
		time.Sleep(2 * time.Millisecond)
	}

	s.mu.Lock()
	s.running[key]--
	s.mu.Unlock()
	_, _ = io.WriteString(w, "done")
}

// A reply is what a client gets.
type reply struct {
	start      time.Time
	took       time.Duration
	withoutLag time.Duration // took, minus the time in which the process did not run
	status     int
	body       string
}

func (s *service) post(client *http.Client, key string) (a reply) {
	a.start = time.Now()
	watch := testkit.StartStopwatch()
	defer func() { a.withoutLag = watch.Stop() }()

	resp, err := client.Post(s.url+"/"+key, "application/json", strings.NewReader("{}"))
	if !assert.NoError(s.t, err) {
		return a
	}
	body, err := io.ReadAll(resp.Body)
	assert.NoError(s.t, err)
	assert.NoError(s.t, resp.Body.Close())

	a.took, a.status, a.body = time.Since(a.start), resp.StatusCode, string(body)
	if a.status == http.StatusServiceUnavailable || a.status == http.StatusTooManyRequests {
		assert.NotEmpty(s.t, resp.Header.Get("Retry-After"))
	}
	return a
}

func newClient(t testing.TB, addr string) *redis.Client {
	client := redis.NewClient(&redis.Options{Addr: addr})
	t.Cleanup(func() { _ = client.Close() })
	return client
}
