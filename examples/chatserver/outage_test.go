package main

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/examples/chatserver/page"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
)

func TestOutageIsReported(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	p := startPod(t, "-redis", srv.Addr(), "-model-delay", "0")
	require.Equal(t, http.StatusOK, (call{user: "alice"}).send(t, p.url).status)
	require.Equal(t, `{"redis":"ok","seconds":0,"fallback":"none"}`, p.get(t, page.StatusPath))

	srv.Kill()
	for range 3 {
		start := time.Now()
		c := call{user: "alice"}.send(t, p.url)
		assert.Less(t, time.Since(start), time.Second)
		assert.Equal(t, http.StatusServiceUnavailable, c.status)
		requireError(t, c.body, "server_error", "unavailable")
		assert.Regexp(t, `^[1-9]\d*$`, c.header.Get("Retry-After"))
		assert.NotContains(t, c.body, srv.Addr())
	}

	awaitStatus := func(want string) {
		t.Helper()
		require.Eventually(t, func() bool { return gjson.Get(p.get(t, page.StatusPath), "redis").Str == want }, 20*time.Second, 20*time.Millisecond, want)
	}
	p.WaitFor("backend unavailable")
	awaitStatus("away")

	srv.Restart()
	awaitStatus("kept_back")
	assert.NotContains(t, p.Output(), page.StatusPath, "status polls are logged")
}

func TestOutageWaitServesAfterAStall(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	p := startPod(t, "-redis", srv.Addr(), "-model-delay", "0", "-redis-timeout", "500ms", "-outage-wait", "1m")
	srv.Pause()
	pending := call{user: "alice"}.start(t, p.url)
	p.WaitFor("backend unavailable")
	srv.Resume()
	assert.Equal(t, http.StatusOK, receive(t, pending).status)
}

func TestFallbackServesWithoutRedis(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	srv.Kill()
	for _, f := range []fallback{fallbackLocal, fallbackOpen} {
		p := startPod(t, "-redis", srv.Addr(), "-model-delay", "1h", "-wait", "0", "-fallback", string(f))
		p.WaitFor("cannot use Redis yet")

		call{user: "alice", prompt: "one"}.open(t, p.url)
		second := call{user: "alice", prompt: "two"}
		if f == fallbackOpen {
			assert.Equal(t, "leader", second.open(t, p.url).Header.Get(middleware.RoleHeader))
		} else {
			requireError(t, second.send(t, p.url).body, "rate_limit_exceeded", "session_busy")
		}
	}
}

func TestServerWithAFallbackConnectsToRedisLater(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	srv.Kill()
	p := startPod(t, "-redis", srv.Addr(), "-model-delay", "0", "-fallback", "local")
	p.WaitFor("cannot use Redis yet")
	send := func() { assert.Equal(t, http.StatusOK, (call{user: "alice"}).send(t, p.url).status) }
	send()
	srv.Restart()
	require.Eventually(t, func() bool { send(); return len(srv.Keys("reqlock:*")) > 0 }, 20*time.Second, 100*time.Millisecond)
}

// With a fallback, each pod counts the limits per minute itself. Monthly limits need Redis.
func TestLimitsDuringAnOutage(t *testing.T) {
	t.Parallel()
	tests := []struct {
		args   string
		status []int
	}{
		{"-fallback none -requests-per-minute 2", []int{503, 503}},
		{"-fallback local -requests-per-minute 2", []int{200, 200, 429}},
		{"-fallback local -max-concurrent 1", []int{200, 200, 200}},
		{"-fallback local -requests-per-minute 2 -tokens-per-month 100000", []int{503, 503}},
		{"-fallback open -requests-per-minute 2", []int{200, 200, 429}},
		{"-fallback open -tokens-per-month 100000", []int{503, 503}},
		{"-fallback open", []int{200, 200, 200}},
	}

	srv := redistest.Start(t)
	pods := make([]*pod, len(tests))
	for i, tt := range tests {
		pods[i] = startPod(t, append(strings.Fields(tt.args), "-redis", srv.Addr(), "-model-delay", "0")...)
	}

	srv.Kill()
	for i, tt := range tests {
		t.Run(tt.args, func(t *testing.T) {
			for _, status := range tt.status {
				a := call{user: "alice", prompt: "hello"}.send(t, pods[i].url)
				require.NoError(t, a.err)
				require.Equal(t, status, a.status, a.body)
				switch status {
				case http.StatusServiceUnavailable:
					requireError(t, a.body, "server_error", string(middleware.Unavailable))
				case http.StatusTooManyRequests:
					requireOverQuota(t, a, middleware.RateLimited)
					pods[i].WaitFor("reason=rate_limit_exceeded")
				}
			}
		})
	}
}

func TestStopDuringAnOutage(t *testing.T) {
	t.Parallel()
	for _, f := range []fallback{fallbackNone, fallbackLocal} {
		t.Run(string(f), func(t *testing.T) {
			srv := redistest.Start(t)
			p := startPod(t, "-redis", srv.Addr(), "-model-delay", "1h", "-fallback", string(f))

			srv.Kill()
			start := time.Now()
			a := sendStop(t, p.url, "s", "alice")
			assert.Less(t, time.Since(start), time.Second+200*time.Millisecond)
			require.Equal(t, http.StatusServiceUnavailable, a.status, a.body)
			requireError(t, a.body, "server_error", "unavailable")
			assert.Equal(t, "1", a.header.Get("Retry-After"))
			assert.NotContains(t, a.body, srv.Addr())

			if f == fallbackLocal {
				answer := call{user: "alice", session: "s"}.open(t, p.url)
				requireStopResult(t, sendStop(t, p.url, "s", "alice"), true)
				requireStopped(t, readResponse(answer, nil), true)
			}
		})
	}
}
