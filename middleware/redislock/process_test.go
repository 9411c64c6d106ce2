//go:build full && !premerge

package redislock_test

import (
	"fmt"
	"net/http"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// These tests suspend real processes for seconds, which a bubble cannot imitate.

// A pod is a separate process that runs internal/testkit/testpod.
type pod struct {
	*proctest.Process
	t   *testing.T
	url string
}

// awaitListening waits until the started or restarted pod accepts requests.
func (p *pod) awaitListening() {
	_, addr, _ := strings.Cut(p.WaitFor("listening "), " ")
	p.url = "http://" + addr
}

// cpu returns the CPU time that the pod has used.
func (p *pod) cpu() time.Duration {
	p.t.Helper()
	a := sitetest.Read(httpClient.Get(p.url + "/cpu"))
	require.NoError(p.t, a.Err)
	used, err := time.ParseDuration(a.Text)
	require.NoError(p.t, err)
	return used
}

// request sends a request for key in the background. The handler works for the given time.
func (p *pod) request(key string, work time.Duration) <-chan response {
	url, responses := fmt.Sprintf("%s/%s?work=%s", p.url, key, work), make(chan response, 1)
	go func() {
		responses <- response{Answer: sitetest.Post(httpClient, url, sitetest.Body("{}"), sitetest.Context(p.t.Context()))}
	}()
	return responses
}

// httpClient has its own transport, because closing any httptest.Server also closes
// the idle connections of the default transport, which parallel tests would share.
var httpClient = &http.Client{Transport: new(http.Transport)}

func startPod(t *testing.T, server *redistest.Server, ttl time.Duration) *pod {
	t.Helper()
	bin := proctest.Build(t, "github.com/reqlock/reqlock/internal/testkit/testpod")
	p := &pod{t: t, Process: proctest.Start(t, exec.Command(bin, "-redis", server.Addr(), "-ttl", ttl.String()))}
	p.awaitListening()
	return p
}

// parseFence parses a line such as "start fence=12 store=accepted".
func parseFence(t *testing.T, line string) (fence uint64, store string) {
	t.Helper()
	_, rest, _ := strings.Cut(line, "fence=")
	_, err := fmt.Sscanf(rest, "%d store=%s", &fence, &store)
	require.NoError(t, err, line)
	return fence, store
}

// parseTime returns the time at which a handler's context ended, from the pod's output line.
func parseTime(t *testing.T, line string) time.Time {
	t.Helper()
	_, rest, _ := strings.Cut(line, "at=")
	nanos, err := strconv.ParseInt(strings.Fields(rest)[0], 10, 64)
	require.NoError(t, err, line)
	return time.Unix(0, nanos)
}

// The holder detects the loss as soon as it resumes, and does not affect the new holder.
func TestHolderSuspendedPastItsTTLLosesTheLease(t *testing.T) {
	t.Parallel()
	const ttl = time.Second
	server := redistest.Start(t)
	stopped, other := startPod(t, server, ttl), startPod(t, server, ttl)

	first := stopped.request("key", time.Hour)
	oldFence, store := parseFence(t, stopped.WaitFor("start "))
	require.Equal(t, "accepted", store)
	stopped.Pause()
	start := time.Now()
	second := other.request("key", 3*ttl)
	newFence, store := parseFence(t, other.WaitFor("start "))
	assert.Less(t, time.Since(start), ttl+time.Second, "a suspended holder may block the key only for its TTL")
	require.Equal(t, "accepted", store)
	require.Greater(t, newFence, oldFence)

	resumed := time.Now()
	stopped.Resume()
	line := stopped.WaitFor("cut ")
	fence, store := parseFence(t, line)
	require.Equal(t, oldFence, fence)
	require.Equal(t, "refused", store)
	require.Contains(t, line, lock.ErrExpired.Error())
	require.Less(t, parseTime(t, line).Sub(resumed), 100*time.Millisecond)
	require.Contains(t, stopped.WaitFor("released "), lock.ErrExpired.Error())
	require.NotEmpty(t, server.Keys("*:lock"), "the stale release must not remove the new holder's lock")
	(<-first).assertRejected(t, http.StatusServiceUnavailable, "lost")

	// The new holder finishes normally.
	fence, store = parseFence(t, other.WaitFor("end "))
	require.Equal(t, newFence, fence)
	require.Equal(t, "accepted", store)
	require.Contains(t, other.WaitFor("released "), "err=<nil>")
	(<-second).assertServed(t)
	require.Empty(t, server.Keys("*:lock"))
}

func TestHolderSuspendedWithinItsTTLKeepsTheLease(t *testing.T) {
	t.Parallel()
	const ttl = 3 * time.Second
	server := redistest.Start(t)
	p := startPod(t, server, ttl)
	responded := p.request("key", ttl+ttl/3) // outlasts the lease unless it is renewed
	p.WaitFor("start ")

	p.Pause()
	require.Eventually(t, func() bool {
		return server.Client().PTTL(t.Context(), lockKey("key")).Val() < ttl/2
	}, patience, time.Millisecond)

	p.Resume()
	_, store := parseFence(t, p.WaitFor("end "))
	require.Equal(t, "accepted", store)
	(<-responded).assertServed(t)
}

// The attempt of the first call consists of two waits, so it gains more from the lag than one wait does.
func TestShortWaitOfAThrottledProcessIsUnavailableNotBusy(t *testing.T) {
	t.Parallel()
	if testkit.Isolate(t) {
		return
	}

	b := startBackend(t)
	l := openWarm(t, b, defaultTimeout)

	blackHole.begin(t, b)
	requireShortWaitsAreUnavailable(t, l, func() {
		for range 20 {
			suspendProcess(t, 100*time.Millisecond)
		}
	})
	blackHole.over(t, b)
}

// After a pause, the timeout of a silent connection looks like overload.
func TestOneSilentConnectionOfAPausedProcessIsNotOverload(t *testing.T) {
	t.Parallel()
	if testkit.Isolate(t) {
		return
	}

	hooked := func(poolSize int, onWrite func(*hookedConn, string)) *redis.Client {
		return dialHooked(t, redistest.Start(t).Addr(), poolSize, onWrite)
	}
	requireSilentBatchIsRepeated(t, hooked, redislock.WithTimeout(2*time.Second), func(l *redislock.Locker) {
		suspendProcess(t, 2500*time.Millisecond)
		_, err := l.Interrupt(t.Context(), "other") // Redis replies on another connection
		assert.NoError(t, err)
	})
}

// When an outage begins, the replies to other calls can still be on their way.
func TestOutageIsNotOverloadAfterALastReplyAndAPause(t *testing.T) {
	t.Parallel()
	if testkit.Isolate(t) {
		return
	}

	b := startBackend(t)
	silenced := make(chan struct{}, 1)
	l := open(t, dialHooked(t, b.proxy.Addr(), 4, func(c *hookedConn, sent string) {
		if strings.Contains(sent, lockKey("key")) {
			c.silent.Store(true)
			base.TrySend(silenced, struct{}{})
		}
	}), redislock.WithTimeout(2*time.Second))
	release(t, acquire(t, l, "warm", lock.Options{}))

	pending := acquireLater(t.Context(), l, lock.Options{})
	receive(t, silenced)
	_, err := l.Interrupt(t.Context(), "other")
	require.NoError(t, err)

	b.proxy.BlackHole(true)
	suspendProcess(t, 500*time.Millisecond)

	err = receive(t, pending).err
	require.ErrorIs(t, err, lock.ErrUnavailable)
	require.NotErrorIs(t, err, lag.ErrOverloaded, "overload would not select the fallback")
	b.proxy.BlackHole(false)
}
