package main

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/examples/chatserver/demomodel"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestStopFromAnotherPod(t *testing.T) {
	t.Parallel()
	for _, stream := range []bool{false, true} {
		t.Run(fmt.Sprintf("stream %v", stream), func(t *testing.T) {
			srv, model, pods := startService(t, 3, "-wait", "1m")
			c := call{user: "alice", session: "a/b", prompt: "tell me all", stream: stream}
			leader := c.start(t, pods[0].url)
			run := model.next(t)
			run.say(t, "Well, ")

			follower := c.start(t, pods[1].url)
			awaitFollowers(t, srv, 1)
			next := call{user: "alice", session: "a/b", prompt: "something else"}
			waiting := next.start(t, pods[1].url)
			awaitQueue(t, srv)

			for _, other := range []string{"bob", ""} {
				requireStopResult(t, sendStop(t, pods[2].url, "a%2Fb", other), false)
			}

			requireStopResult(t, sendStop(t, pods[2].url, "a%2Fb", "alice"), true)
			for _, answer := range []<-chan response{leader, follower} {
				requireStopped(t, receive(t, answer), stream)
			}
			receive(t, run.over)

			model.next(t).finish(t)
			requireAnswered(t, next, receive(t, waiting), "queued")

			require.Eventually(t, func() bool {
				return sendStop(t, pods[2].url, "a%2Fb", "alice").body == `{"stopped":false}`
			}, 5*time.Second, 10*time.Millisecond)
			model.requireRuns(t, 2)
		})
	}
}

func TestNamedStopEndsOnlyItsMessage(t *testing.T) {
	t.Parallel()
	for _, stream := range []bool{false, true} {
		t.Run(fmt.Sprintf("stream %v", stream), func(t *testing.T) {
			srv, model, pods := startService(t, 2, "-wait", "1m")
			c := call{user: "alice", session: "s", prompt: "hello", stream: stream}
			start := func(key string) <-chan response {
				req := c.request(t, pods[0].url)
				req.Header.Set("Idempotency-Key", key)
				return startRequest(newClient(t), req)
			}
			stop := func(key string) string {
				return roundTrip(t, newRequest(t, "POST", pods[1].url+"/v1/sessions/s/stop?message="+key, "", chatapi.UserHeader, "alice")).body
			}

			running := start("running")
			model.next(t).say(t, "Well, ")

			waiting := start("waiting")
			awaitQueue(t, srv)
			stop("waiting")
			requireConflict(t, receive(t, waiting), "interrupted")

			require.Equal(t, `{"stopped":false}`, stop("late"))
			requireConflict(t, receive(t, start("late")), "interrupted")

			require.Equal(t, `{"stopped":true}`, stop("running"))
			requireStopped(t, receive(t, running), stream)

			next := start("next")
			run := model.next(t)
			require.Equal(t, `{"stopped":false}`, stop("running"))
			run.finish(t)
			answer := receive(t, next)
			requireAnswered(t, c, answer, "leader")
			assert.NotRegexp(t, eventIDs, answer.body, "the client has not asked for event IDs")
			model.requireRuns(t, 2)
		})
	}
}

func TestStoppedAnswerIsNotLoggedAsAPanic(t *testing.T) {
	t.Parallel()
	p := startPod(t, "-model-delay", "1h")
	resp := call{user: "alice", session: "s", prompt: "hello"}.open(t, p.url)
	sendStop(t, p.url, "s", "alice")
	requireStopped(t, readResponse(resp, nil), true)
	p.WaitFor("path=/v1/chat/completions")
	assert.NotRegexp(t, "abort Handler|panic", p.Output())
}

// lingeringModel keeps running after its answer is complete.
type lingeringModel struct {
	backend
	answered chan struct{}
}

func (b lingeringModel) Complete(w http.ResponseWriter, r *http.Request, body []byte) {
	b.backend.Complete(w, r, body)
	close(b.answered)
	<-r.Context().Done()
}

func TestStopKeepsACompleteAnswer(t *testing.T) {
	t.Parallel()
	for name, b := range map[string]backend{"built in": demomodel.Model{}, "upstream": newRelay(t, startServer(t, demomodel.Model{}, 0), "")} {
		t.Run(name, func(t *testing.T) {
			model := lingeringModel{b, make(chan struct{})}
			h := memoryHandler(t, model, 0)
			c := call{user: "alice", session: "s", prompt: "hello"}
			pending := c.start(t, serveTest(t, h))
			receive(t, model.answered)

			w := do(h, "POST", "/v1/sessions/s/stop", "", "X-User-ID", "alice")
			require.Equal(t, `{"stopped":true}`, w.Body.String())
			requireAnswered(t, c, receive(t, pending), "leader")
		})
	}
}

func TestStopAffectsOnlyTheCallersSession(t *testing.T) {
	t.Parallel()
	body := func(user string) string { return `{"user":"` + user + `","stream":true,` + hello[1:] }
	tests := []struct {
		name          string
		body          string
		headers       []string
		session, stop string
		stopped       bool
		status        int
	}{
		{"header", body("bob"), []string{"X-User-ID", "alice", "X-Session-ID", "s"}, "s", ``, true, 200},
		{"token", body("bob"), []string{"Authorization", "Bearer a", "X-Session-ID", "s"}, "s", ``, true, 200},
		{"body", body("bob"), []string{"X-Session-ID", "s"}, "s", `{"user":"bob"}`, true, 200},
		{"address", `{"stream":true,` + hello[1:], []string{"X-Session-ID", "s"}, "s", ``, true, 200},
		{"address with an empty object", `{"stream":true,` + hello[1:], []string{"X-Session-ID", "s"}, "s", ` {} `, true, 200},
		{"no session", body("bob"), nil, "default", `{"user":"bob"}`, true, 200},
		{"session in the body", `{"metadata":{"session_id":"s"},` + body("bob")[1:], nil, "s", `{"user":"bob"}`, true, 200},
		{"special characters", body("bob"), []string{"X-User-ID", "alice", "X-Session-ID", "a/b?c d%2F:é"}, "a%2Fb%3Fc%20d%252F%3A%C3%A9", ``, true, 200},
		{"plus and slash", body("bob"), []string{"X-User-ID", "alice", "X-Session-ID", "a+b/c"}, "a+b%2Fc", ``, true, 200},
		{"percent sign", body("bob"), []string{"X-User-ID", "alice", "X-Session-ID", "a%41"}, "a%2541", ``, true, 200},
		{"another user", body("bob"), []string{"X-Session-ID", "s"}, "s", `{"user":"alice"}`, false, 200},
		{"stop without a user", body("bob"), []string{"X-Session-ID", "s"}, "s", ``, false, 200},
		{"another session", body("bob"), []string{"X-User-ID", "alice", "X-Session-ID", "s"}, "t", ``, false, 200},
		{"session in the stop body is ignored", body("bob"), []string{"X-User-ID", "alice"}, "t", `{"metadata":{"session_id":"default"}}`, false, 200},
		{"not JSON", body("bob"), []string{"X-Session-ID", "s"}, "s", `user=bob`, false, 400},
		{"user twice", body("bob"), []string{"X-Session-ID", "s"}, "s", `{"user":"bob","user":"bob"}`, false, 400},
		{"too large", body("bob"), []string{"X-Session-ID", "s"}, "s", `{"user":"` + strings.Repeat("x", chatapi.MaxLargeBody) + `"}`, false, 413},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			model := contextSpy{demomodel.Model{Delay: time.Hour}, make(chan context.Context, 1)}
			h := memoryHandler(t, model, 0)
			base := serveTest(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				r.RemoteAddr = "192.0.2.1:1234"
				h.ServeHTTP(w, r)
			}))

			resp, err := newClient(t).Do(newRequest(t, "POST", base+"/v1/chat/completions", tt.body, tt.headers...))
			require.NoError(t, err)
			defer resp.Body.Close()
			require.Equal(t, http.StatusOK, resp.StatusCode)
			run := receive(t, model.runs)

			w := do(h, "POST", "/v1/sessions/"+tt.session+"/stop", tt.stop, tt.headers...)
			require.Equal(t, tt.status, w.Code, w.Body)
			assert.Equal(t, "application/json", w.Header().Get("Content-Type"))
			if tt.status == http.StatusOK {
				require.Equal(t, fmt.Sprintf(`{"stopped":%v}`, tt.stopped), w.Body.String())
			} else {
				assert.Contains(t, w.Body.String(), `"error":{"message":"`)
			}
			if tt.stopped {
				receive(t, run.Done())
				assert.ErrorIs(t, context.Cause(run), lock.ErrInterrupted)
			} else {
				assert.NoError(t, run.Err())
			}
		})
	}
}

func TestInvalidStopRequests(t *testing.T) {
	t.Parallel()
	h := memoryHandler(t, demomodel.Model{}, 0)
	for _, tt := range []struct {
		method, path string
		status       int
	}{
		{"GET", "/v1/sessions/s/stop", 405},
		{"POST", "/v1/sessions//stop", 400},
		{"POST", "/v1/sessions/a/b/stop", 404},
		{"POST", "/v1/sessions/s/stop/", 404},
	} {
		w := do(h, tt.method, tt.path, "")
		assert.Equal(t, tt.status, w.Code, tt.path)
		assert.Contains(t, w.Body.String(), `"error":{"message":"`, tt.path)
	}
}

var eventIDs = regexp.MustCompile(`(?m)^id: (.*)\n`)

func getStream(t *testing.T, base, user, lastEventID string) (*http.Response, error) {
	req := newRequest(t, "GET", base+"/v1/sessions/a%2Fb/stream", "", chatapi.UserHeader, user)
	if lastEventID != "" {
		req.Header.Set("Last-Event-ID", lastEventID)
	}
	return newClient(t).Do(req)
}

// abandon starts an answer, and disconnects after its first event.
func abandon(t *testing.T, base string) (eventID string) {
	t.Helper()
	resp := call{user: "alice", session: "a/b", prompt: "hello"}.open(t, base)
	defer resp.Body.Close()
	for body := bufio.NewReader(resp.Body); ; {
		line, err := body.ReadString('\n')
		require.NoError(t, err)
		if match := eventIDs.FindStringSubmatch(line); match != nil {
			return match[1]
		}
	}
}

// firstReleaseACL is the ACL that the first release documents. The page always
// resumes, so resuming must not need more rights.
const firstReleaseACL = `~reqlock:* resetchannels &reqlock:inbox:*
	+ping +eval +evalsha +time +exists +get +set +del +pexpire +pttl
	+hget +hset +hdel +zadd +zcard +zrank +zrem +zscore +zpopmin +zremrangebyscore
	+zrange +xadd +xread +getrange +hmget +zcount +subscribe +publish +pubsub|numsub +info`

func TestResumeOnAnotherPod(t *testing.T) {
	t.Parallel()
	for _, locker := range []lockerKind{lockerRedislock, lockerRedsynclock} {
		t.Run(string(locker), func(t *testing.T) {
			srv := redistest.Start(t)
			acl := []any{"ACL", "SETUSER", "chat", "on", ">secret"}
			for rule := range strings.FieldsSeq(firstReleaseACL) {
				acl = append(acl, rule)
			}
			require.NoError(t, srv.Client().Do(t.Context(), acl...).Err())
			args := []string{"-redis", "redis://chat:secret@" + srv.Addr(), "-resume", "-locker", string(locker)}
			fast, slow := startPod(t, append(args, "-model-delay", "10ms")...), startPod(t, append(args, "-model-delay", "1h")...)

			id := abandon(t, fast.url)
			rest := readResponse(getStream(t, slow.url, "alice", id))
			rest.body = eventIDs.ReplaceAllString(rest.body, "")
			requireAnswered(t, call{user: "alice", prompt: "hello", stream: true}, rest, "")
			assert.Equal(t, http.StatusNoContent, readResponse(getStream(t, slow.url, "alice", "")).status)
			requireError(t, readResponse(getStream(t, slow.url, "bob", id)).body, "invalid_request_error", "stream_gone")

			abandon(t, slow.url)
			resumed, err := getStream(t, fast.url, "alice", "")
			sendStop(t, fast.url, "a%2Fb", "alice")
			requireStopped(t, readResponse(resumed, err), true)
		})
	}
}

func TestOnlyResumableAnswersSurviveADisconnect(t *testing.T) {
	for name, tt := range map[string]struct{ flag, header, key, stream, survives bool }{
		"default":                        {stream: true},
		"flag":                           {flag: true, stream: true, survives: true},
		"header":                         {header: true, stream: true, survives: true},
		"flag without stream":            {flag: true},
		"header without stream":          {header: true},
		"Idempotency-Key without replay": {key: true, stream: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			model := contextSpy{demomodel.Model{Delay: time.Second}, make(chan context.Context, 1)}
			s := servePipes(t, newHandler(t, memlock.New(), model, config{resume: tt.flag}))
			req := call{user: "alice", stream: tt.stream}.request(t, "http://pipe")
			if tt.header {
				req.Header.Set(chatapi.ResumableHeader, "1")
			}
			if tt.key {
				req.Header.Set("Idempotency-Key", "1")
			}

			var text strings.Builder
			require.NoError(t, req.Write(&text))
			conn := s.dial(text.String())
			run := <-model.runs

			require.NoError(t, conn.Close())
			time.Sleep(5 * time.Second)
			assert.Equal(t, tt.survives, run.Err() == nil, name)
			<-run.Done()
		})
	}
}

func TestResumedStreamOutlastsTheTimeouts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := servePipes(t, newHandler(t, memlock.New(), demomodel.Model{Delay: 2 * writeTimeout}, config{resume: true}))
		original := s.start(call{user: "alice", stream: true, maxTokens: 2})
		conn := s.dial("GET /v1/sessions/default/stream HTTP/1.1\r\nHost: x\r\nX-User-ID: alice\r\n\r\n")
		resumed := readResponse(http.ReadResponse(bufio.NewReader(conn), nil))
		requireOK(t, resumed)
		assert.Equal(t, (<-original).body, resumed.body)
	})
}

func TestResumableMessageIsAnsweredOnTheFallback(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	p := startPod(t, "-redis", srv.Addr(), "-resume", "-model-delay", "0", "-fallback", "local")
	srv.Kill()
	c := call{user: "bob", prompt: "hello", stream: true}
	a := c.send(t, p.url)
	a.body = eventIDs.ReplaceAllString(a.body, "") // The IDs become usable if Redis returns in time.
	requireAnswered(t, c, a, "leader")
}
