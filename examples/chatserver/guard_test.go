package main

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/examples/chatserver/demomodel"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
)

func TestSessionKey(t *testing.T) {
	t.Parallel()
	key := func(body string, headers ...string) string {
		k, err := sessionKey(withHeaders(httptest.NewRequest("POST", "/", strings.NewReader(body)), headers))
		require.NoError(t, err)
		return k
	}

	tests := []struct{ name, key, want string }{
		{"no user and no session", key(`{}`), "address%3A192.0.2.1:default"},
		{"the user header has priority", key(`{"user":"bob"}`, "X-User-ID", "alice", "Authorization", "Bearer t"), "header%3Aalice:default"},
		{"user in the body", key(`{"user":"bob"}`), "body%3Abob:default"},
		{"the session header has priority", key(`{"user":"bob","metadata":{"session_id":"s"}}`, "X-Session-ID", "h"), "body%3Abob:h"},
		{"session in the body", key(`{"user":"bob","metadata":{"session_id":"s"}}`), "body%3Abob:s"},
		{"nulls", key(`{"user":null,"metadata":null}`), "address%3A192.0.2.1:default"},
		{"colon in the user", key(`{}`, "X-User-ID", "a:b", "X-Session-ID", "c"), "header%3Aa%253Ab:c"},
	}

	for _, tt := range tests {
		assert.Equal(t, tt.want, tt.key, tt.name)
	}

	token := key(`{"user":"bob"}`, "Authorization", "Bearer sk-secret")
	assert.Regexp(t, `^token%3A[0-9a-f]{64}:default$`, token)
}

func TestOnlyTheBusySessionIsRejected(t *testing.T) {
	t.Parallel()
	base := startServer(t, demomodel.Model{Delay: time.Hour}, 0)
	call{user: "alice", session: "s", prompt: "one"}.open(t, base)

	second := call{user: "alice", session: "s", prompt: "two"}.send(t, base)
	require.Equal(t, http.StatusTooManyRequests, second.status)
	requireError(t, second.body, "rate_limit_exceeded", "session_busy")
	assert.Regexp(t, `^[1-9]\d*$`, second.header.Get("Retry-After"))

	for _, other := range []call{{user: "bob", session: "s", prompt: "one"}, {user: "alice", session: "t", prompt: "one"}} {
		assert.Equal(t, "leader", other.open(t, base).Header.Get(middleware.RoleHeader))
	}
}

func TestPodsAnswerASessionSequentially(t *testing.T) {
	t.Parallel()
	n := 12
	if testkit.Full {
		n = 100 // On a busy machine, Redis needs more than the default timeout for this burst.
	}
	srv, model, pods := startService(t, 3, "-wait", "1m")

	pending := make(map[call]<-chan response)
	for i := range n {
		c := call{user: "alice", session: "s", prompt: fmt.Sprint("message ", i), stream: i%2 == 0}
		pending[c] = c.start(t, pods[i%len(pods)].url)
	}

	for range n {
		run := model.next(t)
		run.finish(t)
		a := receive(t, pending[run.call])
		requireAnswered(t, run.call, a, a.role)
	}

	model.requireRuns(t, n)
	require.Eventually(t, func() bool { return len(srv.Keys("reqlock:*:lock")) == 0 }, 5*time.Second, time.Millisecond)
}

// While one pod answers, another pod receives an equal message and a different one.
func TestPolicies(t *testing.T) {
	t.Parallel()
	for _, policy := range []policy{policyWait, policyReject, policyInterrupt} {
		for _, stream := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, stream %v", policy, stream), func(t *testing.T) {
				srv, model, pods := startService(t, 2, "-policy", string(policy))
				one := call{user: "alice", session: "s", prompt: "one", stream: stream}
				two := call{user: "alice", session: "s", prompt: "two", stream: stream}

				first := one.start(t, pods[0].url)
				run := model.next(t)
				run.say(t, "Well, ")
				same := one.start(t, pods[1].url)
				awaitFollowers(t, srv, 1)

				second := two.start(t, pods[1].url)
				switch policy {
				case policyWait:
					awaitQueue(t, srv)
					run.finish(t)
					requireAnswered(t, one, receive(t, first), "leader")
					model.next(t).finish(t)
					requireAnswered(t, two, receive(t, second), "queued")
					requireAnswered(t, one, receive(t, same), "joined")
					model.requireRuns(t, 2)
				case policyReject:
					a := receive(t, second)
					require.Equal(t, http.StatusTooManyRequests, a.status)
					require.Equal(t, "false", a.header.Get("X-Should-Retry"))
					requireError(t, a.body, "rate_limit_exceeded", "session_busy")
					run.finish(t)
					requireAnswered(t, one, receive(t, first), "leader")
					requireAnswered(t, one, receive(t, same), "joined")
					model.requireRuns(t, 1)
				case policyInterrupt:
					receive(t, run.over)
					requireStopped(t, receive(t, first), stream)
					requireStopped(t, receive(t, same), stream)
					model.next(t).finish(t)
					requireAnswered(t, two, receive(t, second), "queued")
					model.requireRuns(t, 2)
				}

				require.Eventually(t, func() bool { return len(srv.Keys("reqlock:*:lock")) == 0 }, 5*time.Second, 10*time.Millisecond)
			})
		}
	}
}

func TestRedsyncLocker(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	args := []string{"-locker", "redsynclock", "-redis", srv.Addr(), "-wait", "0", "-requests-per-minute", "1", "-model-delay"}
	slow, fast := startPod(t, append(args, "1h")...), startPod(t, append(args, "0")...)

	alice := call{user: "alice", session: "s", prompt: "one"}
	leader := alice.open(t, slow.url)
	assert.NotEmpty(t, srv.Keys("reqlock:mutex:*"))
	assert.Empty(t, srv.Keys("reqlock:*:lock"))
	assert.Equal(t, "joined", alice.open(t, slow.url).Header.Get(middleware.RoleHeader))
	requireError(t, alice.send(t, fast.url).body, "rate_limit_exceeded", "session_busy")
	assert.JSONEq(t, `{"stopped":true}`, sendStop(t, slow.url, "s", "alice").body)
	requireStopped(t, readResponse(leader, nil), true)

	// The pods also share records and quotas.
	bob := call{user: "bob", prompt: "hello"}
	first := bob.sendKeyed(t, fast.url, "k")
	assert.Equal(t, first.body, bob.awaitReplay(t, slow.url, "k").body)
	bob.session = "other"
	requireOverQuota(t, bob.send(t, slow.url), middleware.RateLimited)

	requireOK(t, bob.send(t, startPod(t, "-locker", "redsynclock", "-model-delay", "0").url)) // embedded Redis
}

func TestChunkedRequestJoins(t *testing.T) {
	t.Parallel()
	base := startServer(t, demomodel.Model{Delay: time.Hour}, 0)
	for _, role := range []string{"leader", "joined"} {
		req := call{user: "alice", session: "s", stream: true}.request(t, base)
		req.ContentLength = -1
		resp, err := newClient(t).Do(req)
		require.NoError(t, err)
		defer resp.Body.Close()
		assert.Equal(t, role, resp.Header.Get(middleware.RoleHeader))
	}
}

func TestReplayFlags(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		flags          string
		keyed, unkeyed bool
		expires        bool
	}{
		{"", true, false, false},
		{"-replay-prompts", true, true, false},
		{"-replay 1s", true, false, true},
		{"-replay 0", false, false, false},
	} {
		t.Run(tt.flags, func(t *testing.T) {
			p := startPod(t, append(strings.Fields(tt.flags), "-model-delay", "0")...)
			for key, replayed := range map[string]bool{"k": tt.keyed, "": tt.unkeyed} {
				c := call{user: "alice" + key, prompt: "hello"}
				first := c.sendKeyed(t, p.url, key)
				requireAnswered(t, c, first, "leader")

				if replayed {
					require.Equal(t, first.body, c.awaitReplay(t, p.url, key).body)
				}
				if !replayed || tt.expires {
					require.Eventually(t, func() bool {
						a := c.sendKeyed(t, p.url, key)
						return a.status == http.StatusOK && a.body != first.body
					}, 20*time.Second, 50*time.Millisecond, "key %q: the old answer is still replayed", key)
				}
			}
		})
	}
}

func TestUpstreamSlotsAreSharedByPods(t *testing.T) {
	t.Parallel()
	_, err := parseConfig([]string{"-upstream-slots", "10001"}, os.Getenv)
	require.ErrorContains(t, err, "-upstream-slots")

	srv, model, pods := startService(t, 2, "-upstream-slots", "1")
	one, two := call{user: "alice", prompt: "one"}, call{user: "bob", prompt: "two"}

	first := one.start(t, pods[0].url)
	run := model.next(t)

	second := two.start(t, pods[1].url)
	require.Eventually(t, func() bool {
		return srv.Client().ZLexCount(t.Context(), "reqlock:{upstream}:slots", "(q ", "(q!").Val() == 1
	}, 20*time.Second, time.Millisecond)
	require.Empty(t, model.runs)

	run.finish(t)
	model.next(t).finish(t)
	requireAnswered(t, one, receive(t, first), "leader")
	requireAnswered(t, two, receive(t, second), "leader")
}

func TestUpstreamSlotsOnTheEmbeddedRedis(t *testing.T) {
	t.Parallel()
	p := startPod(t, "-upstream-slots", "1", "-model-delay", "5ms")
	var pending []<-chan response
	for _, c := range []call{{user: "alice", session: "a"}, {user: "alice", session: "b"}, {user: "bob"}, {user: "carol"}} {
		pending = append(pending, c.start(t, p.url))
	}
	for _, answer := range pending {
		requireOK(t, receive(t, answer))
	}
	require.Contains(t, p.get(t, "/metrics"), `reqlock_slot_wait_seconds_count{pool="upstream"} 4`)
}
