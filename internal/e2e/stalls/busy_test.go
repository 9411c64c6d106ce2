package stalls_test

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/zklock"
)

var distributedLockers = []string{"redislock", "redislock-quorum", "redsynclock", "redsynclock-quorum", "pglock", "zklock"}

// startServers starts the servers of a Locker, and returns their addresses. via receives the host
// and port of each server, and returns the ones to use.
func startServers(t *testing.T, locker string, via func(addr string) string) (addrs []string) {
	switch locker {
	case "pglock":
		server := pgtest.Start(t)
		require.NoError(t, pglock.Migrate(t.Context(), pgtest.Pool(t, server.URL("postgres"))))
		return []string{strings.Replace(server.URL("postgres"), server.Addr(), via(server.Addr()), 1)}
	case "zklock":
		addr := zktest.Start(t).Addr()
		warmUp, err := zklock.New([]string{addr}, zklock.WithTimeout(time.Minute)) // A new JVM is slow.
		lease, err := opened(warmUp, err)(t).Acquire(t.Context(), "warm-up", lock.Options{})
		require.NoError(t, err)
		require.NoError(t, lease.Release(t.Context()))
		return []string{via(addr)}
	case "redislock", "redsynclock":
		return []string{via(redistest.Start(t).Addr())}
	}
	for _, server := range redistest.StartMasters(t, 3) {
		addrs = append(addrs, via(server.Addr()))
	}
	return addrs
}

func directly(addr string) string { return addr }

// A process runs the program in the directory pod.
type process struct {
	*proctest.Process
	url    string
	client *http.Client

	requests sync.WaitGroup
	mu       sync.Mutex
	results  map[string]int // the number of requests with each result
}

const served, cut = "served", "cut"

func startProcess(t *testing.T, locker string, addrs []string, modelURL string, env ...string) *process {
	args := []string{"-locker", locker, "-addrs", strings.Join(addrs, ","), "-model", modelURL}
	if locker != "redislock" && locker != "redsynclock" {
		args = append(args, "-store", redistest.Start(t).Addr())
	}
	cmd := exec.Command(proctest.Build(t, "github.com/reqlock/reqlock/internal/e2e/stalls/pod"), args...)
	cmd.Env = append(os.Environ(), env...)
	p := &process{Process: proctest.Start(t, cmd), results: make(map[string]int)}
	p.client = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 2000}}
	t.Cleanup(p.client.CloseIdleConnections)
	_, addr, _ := strings.Cut(p.WaitFor("listening on "), "listening on ")
	p.url = "http://" + addr
	require.Equal(t, served, p.post("/plain/first"))
	return p
}

// post returns served, cut, an error, or the status of a rejection.
func (p *process) post(path string) string {
	answer := sitetest.Post(p.client, p.url+path, sitetest.Set("Idempotency-Key", "k"))
	switch {
	case answer.Response == nil:
		return answer.Err.Error()
	case answer.StatusCode != http.StatusOK:
		return answer.Status
	case answer.Err != nil, answer.Text != "" && !strings.Contains(answer.Text, "[DONE]"):
		return cut
	}
	return served
}

// send starts n requests with different keys at a constant rate. It does not wait for responses.
func (p *process) send(route string, n int, within time.Duration) {
	start := time.Now()
	for i := range n {
		time.Sleep(time.Until(start.Add(within * time.Duration(i) / time.Duration(n))))
		p.requests.Go(func() {
			result := p.post(fmt.Sprintf("/%s/%d-%d", route, start.UnixNano(), i))
			p.mu.Lock()
			defer p.mu.Unlock()
			p.results[result]++
		})
	}
}

func (p *process) wait() map[string]int {
	p.requests.Wait()
	return p.results
}

func (p *process) assertNoOutage(t *testing.T) {
	t.Helper()
	for _, text := range []string{"reqlock: backend unavailable", "reqlock: fallback started", "reqlock: lease lost"} {
		assert.NotContains(t, p.Output(), text)
	}
}

// serveModel returns the URL of a model that streams tokens at a constant rate.
func serveModel(t *testing.T, tokens int, interval time.Duration) string {
	const chunk = `data: {"id":"chatcmpl-1","object":"chat.completion.chunk","created":1,"model":"gpt-4.1-mini","choices":[%s],"usage":%s}` + "\n\n"
	return sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		w.Header().Set("Content-Type", "text/event-stream")
		start := time.Now()
		for i := 0; i < tokens && r.Context().Err() == nil; i++ {
			fmt.Fprintf(w, chunk, `{"index":0,"delta":{"content":" word"},"logprobs":null,"finish_reason":null}`, "null")
			_ = http.NewResponseController(w).Flush()
			time.Sleep(time.Until(start.Add(time.Duration(i+1) * interval)))
		}
		fmt.Fprintf(w, chunk, `{"index":0,"delta":{},"finish_reason":"stop"}`, "null")
		fmt.Fprintf(w, chunk, "", fmt.Sprintf(`{"prompt_tokens":1,"completion_tokens":%d}`, tokens))
		fmt.Fprint(w, "data: [DONE]\n\n")
	}), false).URL
}

func TestPausedPodServesEveryRequest(t *testing.T) {
	pauses, rate := testkit.Size(2, 5), testkit.Size(50, 1000)
	for _, locker := range distributedLockers {
		t.Run(locker, func(t *testing.T) {
			// With the delay, every pause finds a command in flight.
			p := startProcess(t, locker, startServers(t, locker, func(addr string) string {
				proxy := redistest.NewProxy(t, addr)
				proxy.Delay(testkit.Size(10*time.Millisecond, 0))
				return proxy.Addr()
			}), "")
			seconds := 2*pauses + 1
			p.requests.Go(func() { p.send("plain", seconds*rate, time.Duration(seconds)*time.Second) })
			for range pauses {
				time.Sleep(time.Second)
				p.Pause()
				time.Sleep(time.Second)
				p.Resume()
			}
			assert.Equal(t, map[string]int{served: seconds * rate}, p.wait())
			p.assertNoOutage(t)
		})
	}
}

func TestThrottledPodServesEveryChat(t *testing.T) {
	// The smaller form has longer pauses instead of more work.
	chats, tokens, within := testkit.Size(30, 300), testkit.Size(100, 300), testkit.Size(2*time.Second, 10*time.Second)
	run, period := testkit.Size(100*time.Millisecond, 20*time.Millisecond), testkit.Size(900*time.Millisecond, 100*time.Millisecond)
	for _, locker := range distributedLockers {
		t.Run(locker, func(t *testing.T) {
			p := startProcess(t, locker, startServers(t, locker, directly), serveModel(t, tokens, 30*time.Millisecond))
			p.Throttle(run, period)
			p.send("chat", chats, within)
			assert.Equal(t, map[string]int{served: chats}, p.wait())
			p.assertNoOutage(t)
		})
	}
}

func TestSilenceIsAnOutageOnAThrottledPod(t *testing.T) {
	for _, locker := range []string{"redislock", "redsynclock", "pglock"} {
		t.Run(locker, func(t *testing.T) {
			var proxy *redistest.Proxy
			p := startProcess(t, locker, startServers(t, locker, func(addr string) string {
				proxy = redistest.NewProxy(t, addr)
				return proxy.Addr()
			}), "")
			p.Throttle(20*time.Millisecond, 100*time.Millisecond)
			proxy.Hold(true)
			require.Equal(t, served, p.post("/plain/key"))
			p.WaitFor("reqlock: fallback started")
		})
	}
}

func TestOverloadedPodRejectsNewRequestsWithoutAnOutage(t *testing.T) {
	for _, locker := range []string{"redislock", "redsynclock", "pglock"} {
		t.Run(locker, func(t *testing.T) {
			p := startProcess(t, locker, startServers(t, locker, directly), "", "GOMAXPROCS=1")
			// The scheduler preempts a goroutine after 10 to 20 ms, so each waits for over a second.
			require.Equal(t, served, p.post("/spin?n=110&for=14s"))
			p.send("plain", 100, 14*time.Second)
			results := p.wait()
			assert.Positive(t, results["503 Service Unavailable"])
			assert.Equal(t, 100, results[served]+results["503 Service Unavailable"], results)
			assert.Contains(t, p.Output(), "the pod is overloaded")
			p.assertNoOutage(t)
			require.Eventually(t, func() bool { return p.post("/plain/after") == served }, 5*time.Second, 50*time.Millisecond)
		})
	}
}
