package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/examples/chatserver/page"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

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
	defaults := []string{"-listen", "127.0.0.1:0", "-model-delay", "30ms"}
	return proctest.Start(t, exec.Command(binary(t), append(defaults, args...)...))
}

func awaitPod(p *proctest.Process) *pod {
	_, url, _ := strings.Cut(p.WaitFor("chatserver: open "), "open ")
	return &pod{Process: p, url: strings.TrimSuffix(url, "/")}
}

func (p *pod) get(t *testing.T, path string) string {
	t.Helper()
	a := roundTrip(t, newRequest(t, "GET", p.url+path, ""))
	assert.NoError(t, a.err)
	assert.Equal(t, http.StatusOK, a.status)
	return a.body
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
		locks, err := redislock.New(client)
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
	// A follower also reads while it waits for the leader's pod to accept it and create a stream.
	require.Eventually(t, func() bool { return len(srv.Keys("reqlock:*:lock:*")) > 0 }, 20*time.Second, time.Millisecond, "no stream")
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

// contextSpy reports the context of each run.
type contextSpy struct {
	backend
	runs chan context.Context
}

func (b contextSpy) Complete(w http.ResponseWriter, r *http.Request, body []byte) {
	b.runs <- r.Context()
	b.backend.Complete(w, r, body)
}

// A manualModel is an upstream whose tokens the test supplies. It counts
// overlapping runs of a session.
type manualModel struct {
	runs chan *manualRun

	mu       sync.Mutex
	begun    int
	overlaps int
	live     map[string][]*manualRun
}

type manualRun struct {
	call
	tokens chan string   // closed to complete the answer
	over   chan struct{} // closed when the run has ended
	whole  bool          // whether the answer was complete; guarded by the model's mu
}

func (r *manualRun) key() string { return r.user + "\n" + r.session }

// startService starts a Redis and n pods that relay to one manualModel.
func startService(t *testing.T, n int, flags ...string) (*redistest.Server, *manualModel, []*pod) {
	t.Helper()
	srv := redistest.Start(t)
	m := &manualModel{runs: make(chan *manualRun, 100), live: make(map[string][]*manualRun)}
	args := append([]string{"-redis", srv.Addr(), "-upstream", serveTest(t, m)}, flags...)

	pods := make([]*pod, n)
	for i := range pods {
		pods[i] = startPod(t, args...)
		warmUp := call{user: "warm-up " + strconv.Itoa(i)}.start(t, pods[i].url)
		m.next(t).finish(t)
		requireOK(t, receive(t, warmUp))
	}
	awaitSubscribers(t, srv.Client(), n)

	m.mu.Lock()
	defer m.mu.Unlock()
	m.begun = 0
	return srv, m, pods
}

func (m *manualModel) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, apiErr := chatapi.ReadBody(w, r)
	if apiErr != nil {
		chatapi.WriteError(w, apiErr)
		return
	}

	run := &manualRun{
		call: call{
			user: r.Header.Get(chatapi.UserHeader), session: r.Header.Get(chatapi.SessionHeader),
			prompt: gjson.GetBytes(body, "messages.0.content").String(), stream: gjson.GetBytes(body, "stream").Bool(),
		},
		tokens: make(chan string),
		over:   make(chan struct{}),
	}
	m.begin(r.Context(), run)
	m.runs <- run

	var events *chatapi.Stream
	text := ""
	for {
		select {
		case token, more := <-run.tokens:
			switch {
			case more && run.stream:
				if events == nil {
					events = chatapi.StartStream(w)
				}
				events.Send(oneChoice(`"delta":{"content":%q}`, token))
			case more:
				text += token
			case run.stream:
				m.end(run, true)
				events.Send(oneChoice(`"delta":{},"finish_reason":"stop"`))
				events.Done()
				return
			default:
				m.end(run, true)
				chatapi.WriteJSON(w, http.StatusOK, oneChoice(`"message":{"content":%q},"finish_reason":"stop"`, text))
				return
			}
		case <-r.Context().Done():
			m.end(run, false)
			return
		}
	}
}

func oneChoice(format string, args ...any) json.RawMessage {
	return json.RawMessage(`{"id":"run","choices":[{"index":0,` + fmt.Sprintf(format, args...) + `}]}`)
}

// begin counts an overlap with each active run of the session, unless one of the
// two is cancelled. It waits for that, because a cancellation can arrive after the
// next request.
func (m *manualModel) begin(ctx context.Context, run *manualRun) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.begun++
	others := slices.Clone(m.live[run.key()])
	m.live[run.key()] = append(m.live[run.key()], run)

	for _, other := range others {
		m.mu.Unlock()
		select {
		case <-other.over:
		case <-ctx.Done():
		case <-time.After(2 * time.Second):
		}
		m.mu.Lock()
		if ctx.Err() == nil && (other.whole || slices.Contains(m.live[run.key()], other)) {
			m.overlaps++
		}
	}
}

func (m *manualModel) end(run *manualRun, whole bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.live[run.key()] = slices.DeleteFunc(m.live[run.key()], func(r *manualRun) bool { return r == run })
	run.whole = whole
	close(run.over)
}

// next waits for the next run.
func (m *manualModel) next(t *testing.T) *manualRun {
	t.Helper()
	return receive(t, m.runs)
}

func (m *manualModel) requireRuns(t *testing.T, want int) {
	t.Helper()
	m.mu.Lock()
	defer m.mu.Unlock()
	require.Equal(t, want, m.begun, "runs of the model")
	require.Zero(t, m.overlaps, "concurrent runs in one session")
}

func (r *manualRun) say(t *testing.T, text string) {
	t.Helper()
	select {
	case r.tokens <- text:
	case <-r.over:
		require.FailNow(t, "the run is over", r.prompt)
	}
}

// finish quotes the request and completes the answer.
func (r *manualRun) finish(t *testing.T) {
	t.Helper()
	r.say(t, "Hello "+r.user+",")
	r.say(t, " you said: “"+r.prompt+"”")
	close(r.tokens)
	receive(t, r.over)
}
