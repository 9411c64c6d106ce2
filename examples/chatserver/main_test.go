package main

import (
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/examples/chatserver/page"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestMain(m *testing.M) {
	gin.SetMode(gin.ReleaseMode)
	slog.SetDefault(slog.New(slog.DiscardHandler))
	goleak.VerifyTestMain(m)
}

// A pod is a chat server in its own process.
type pod struct {
	*proctest.Process
	url string
}

func binary(t *testing.T) string {
	t.Helper()
	return proctest.Build(t, "github.com/reqlock/reqlock/examples/chatserver")
}

func startPod(t *testing.T, args ...string) *pod {
	t.Helper()
	return awaitPod(launchPod(t, args...))
}

func launchPod(t *testing.T, args ...string) *proctest.Process {
	t.Helper()
	defaults := []string{"-listen", "127.0.0.1:0", "-redis-timeout", testkit.LongTimeout.String()}
	return proctest.Start(t, exec.Command(binary(t), append(defaults, args...)...))
}

func awaitPod(p *proctest.Process) *pod {
	_, url, _ := strings.Cut(p.WaitFor("chatserver: open "), "open ")
	return &pod{Process: p, url: strings.TrimSuffix(url, "/")}
}

func (p *pod) get(t *testing.T, path string) string {
	t.Helper()
	resp, err := newClient(t).Get(p.url + path)
	if !assert.NoError(t, err) {
		return ""
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	assert.NoError(t, err)
	assert.Equal(t, http.StatusOK, resp.StatusCode)
	return string(body)
}

// memoryHandler returns a complete server that does not use Redis.
func memoryHandler(t *testing.T, b backend, wait time.Duration) http.Handler {
	t.Helper()
	return newHandler(t, memlock.New(), b, config{policy: policyWait, wait: wait})
}

func newHandler(t *testing.T, locks lock.Locker, b backend, c config) http.Handler {
	t.Helper()
	observe, metrics := newMetrics()
	g, err := newGuards(locks, c, observe)
	require.NoError(t, err)
	inspector, err := newInspector(locks)
	require.NoError(t, err)
	return newRouter(b, g, &page.Page{}, metrics, inspector)
}

func startServer(t *testing.T, b backend, wait time.Duration) string {
	t.Helper()
	return serveTest(t, memoryHandler(t, b, wait))
}

// serveTest serves h until the test ends.
func serveTest(t *testing.T, h http.Handler) (url string) {
	t.Helper()
	srv := httptest.NewServer(h)
	t.Cleanup(func() {
		srv.CloseClientConnections()
		srv.Close()
	})
	return srv.URL
}

// servePods starts n servers in this process that share only the Redis at addr.
func servePods(t *testing.T, n int, addr string, b backend, c config) (bases []string) {
	t.Helper()
	for range n {
		client := redis.NewClient(&redis.Options{Addr: addr})
		t.Cleanup(func() { _ = client.Close() })
		locks, err := redislock.New(client, redislock.WithTimeout(testkit.LongTimeout))
		require.NoError(t, err)
		t.Cleanup(func() { _ = locks.Close() })
		bases = append(bases, serveTest(t, newHandler(t, locks, b, c)))
		lease, err := locks.Acquire(t.Context(), "first", lock.Options{Wait: time.Second, Work: "first"})
		require.NoError(t, err)
		require.NoError(t, lease.Release(t.Context()))
		awaitSubscribers(t, client, len(bases))
	}
	return bases
}

// awaitSubscribers waits until pods can join each other's responses. A Locker
// subscribes after its first use.
func awaitSubscribers(t *testing.T, client *redis.Client, want int) {
	t.Helper()
	require.Eventually(t, func() bool {
		inboxes, err := client.PubSubChannels(t.Context(), "reqlock:*").Result()
		return assert.NoError(t, err) && len(inboxes) >= want
	}, 20*time.Second, time.Millisecond)
}

// awaitFollowers waits until want pods read another pod's response from Redis.
func awaitFollowers(t *testing.T, srv *redistest.Server, want int) {
	t.Helper()
	require.Eventually(t, func() bool {
		info, err := srv.Client().InfoMap(t.Context(), "clients").Result()
		return assert.NoError(t, err) && info["Clients"]["blocked_clients"] == strconv.Itoa(want)
	}, 20*time.Second, time.Millisecond, "%d readers", want)
}

// awaitQueue waits until a request is queued in Redis.
func awaitQueue(t *testing.T, srv *redistest.Server) {
	t.Helper()
	require.Eventually(t, func() bool { return len(srv.Keys("reqlock:*:queue")) > 0 }, 20*time.Second, time.Millisecond)
}

func receive[T any](t *testing.T, from <-chan T) (v T) {
	t.Helper()
	select {
	case v = <-from:
	case <-time.After(20 * time.Second):
		t.Fatal("timed out")
	}
	return v
}
