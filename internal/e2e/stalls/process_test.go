//go:build !premerge

package stalls_test

import (
	"crypto/rand"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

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
	case "redislock", "redsynclock", "redsynclock-wrapped":
		return []string{via(redistest.Start(t).Addr())}
	}

	for _, server := range redistest.StartMasters(t, 3) {
		addrs = append(addrs, via(server.Addr()))
	}
	return addrs
}

// A process runs the program in the directory pod.
type process struct {
	*proctest.Process
	url    string
	client *http.Client

	requests sync.WaitGroup
	mu       sync.Mutex
	results  map[string]int // the number of requests with each result
}

const served, cut, unavailable = "served", "cut", "503 Service Unavailable"

func buildPod(t *testing.T) string {
	return proctest.Build(t, "github.com/reqlock/reqlock/internal/e2e/stalls/pod")
}

func startProcess(t *testing.T, locker string, addrs []string, env []string, args ...string) *process {
	args = append(args, "-locker", locker, "-addrs", strings.Join(addrs, ","))
	if !strings.HasPrefix(locker, "red") || strings.HasSuffix(locker, "-quorum") {
		args = append(args, "-store", redistest.Start(t).Addr())
	}
	cmd := exec.Command(buildPod(t), args...)
	cmd.Env = append(os.Environ(), env...)

	p := &process{Process: proctest.Start(t, cmd), results: make(map[string]int)}
	p.client = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 2000}, Timeout: 2 * time.Minute}
	t.Cleanup(p.client.CloseIdleConnections)

	_, addr, _ := strings.Cut(p.WaitFor("listening on "), "listening on ")
	p.url = "http://" + addr
	require.Equal(t, served, p.post("/quick/plain/"+rand.Text()))
	return p
}

// post returns served, cut, an error, or the status of a rejection.
func (p *process) post(path string) string { return resultOf(sitetest.Read(p.start(path))) }

// start returns when the header of the response has arrived.
func (p *process) start(path string) (*http.Response, error) {
	r, err := http.NewRequest(http.MethodPost, p.url+path, nil)
	if err != nil {
		return nil, err
	}
	r.Header.Set("Idempotency-Key", "k")
	return p.client.Do(r)
}

func resultOf(answer sitetest.Answer) string {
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

// send starts n requests with different keys at a constant rate, and divides them between the
// guards. It does not wait for responses.
func (p *process) send(handler string, n int, within time.Duration, guards ...string) {
	start := time.Now()
	for i := range n {
		time.Sleep(time.Until(start.Add(within * time.Duration(i) / time.Duration(n))))
		p.requests.Go(func() {
			result := p.post("/" + handler + "/" + guards[i%len(guards)] + "/" + rand.Text())
			p.mu.Lock()
			defer p.mu.Unlock()
			p.results[result]++
		})
	}
}

// pauseFor does not use Pause, which starts ps in a loop. On a busy machine, that prolongs the pause,
// and delays the proxies of this process.
func (p *process) pauseFor(t *testing.T, d time.Duration) {
	require.NoError(t, syscall.Kill(p.Pid(), syscall.SIGSTOP))
	time.Sleep(d)
	p.Resume()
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
