package ginlock_test

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestMain(m *testing.M) {
	gin.SetMode(gin.TestMode)
	gin.DefaultErrorWriter = io.Discard // the log of gin.Recovery
	goleak.VerifyTestMain(m)
}

var user = keyfuncs.Header("X-User-ID")

var protocols = []struct {
	name  string
	http2 bool
}{{"HTTP1", false}, {"HTTP2", true}}

// request returns a request of user u1.
func request(t testing.TB, method, url, body string, changes ...sitetest.Change) *http.Request {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	require.NoError(t, err)
	r.Header.Set("X-User-ID", "u1")
	for _, change := range changes {
		change(r)
	}
	return r
}

// send sends a request of user u1, and reads the whole response.
func send(t *testing.T, srv *httptest.Server, method string, changes ...sitetest.Change) sitetest.Answer {
	return sitetest.Read(srv.Client().Do(request(t, method, srv.URL, "", changes...)))
}

// receive returns the next value of ch. It fails the test if no value arrives.
func receive[T any](t *testing.T, ch <-chan T, what string) (value T) {
	t.Helper()
	select {
	case value = <-ch:
	case <-time.After(testkit.LongTimeout):
		t.Fatal("timed out waiting for " + what)
	}
	return value
}

// requireFree fails unless the key of user u1 is free.
func requireFree(t *testing.T, l lock.Locker) {
	t.Helper()
	lease, err := l.Acquire(t.Context(), "u1", lock.Options{})
	require.NoError(t, err)
	require.NoError(t, lease.Release(t.Context()))
}

// A gate blocks the first request that reaches it, so that other requests can follow that request.
type gate struct {
	runs   atomic.Int32
	inside chan struct{} // closed when the first request reaches the gate
	open   chan struct{}
}

func newGate() *gate { return &gate{inside: make(chan struct{}), open: make(chan struct{})} }

// pass is a gin handler. Put it directly after the guard.
func (g *gate) pass(*gin.Context) {
	if g.runs.Add(1) == 1 {
		close(g.inside)
		<-g.open
	}
}

// awaitFollowers waits until n requests follow a leader. It reads the stacks of the whole process,
// because a follower has no visible effect until its leader responds. So callers must be serial.
func awaitFollowers(t *testing.T, n int) {
	t.Helper()
	awaitFrames(t, "join.(*viewer).follow(", n)
}

// awaitFrames waits until exactly n calls of the function are in progress.
func awaitFrames(t *testing.T, function string, n int) {
	t.Helper()
	stacks := make([]byte, 4<<20)
	require.Eventually(t, func() bool {
		return bytes.Count(stacks[:runtime.Stack(stacks, true)], []byte(function)) == n
	}, 10*time.Second, time.Millisecond, "want %d calls of %s", n, function)
}

// sendTogether sends n equal, concurrent requests. The first one is the leader. The X-Request-Id
// of each request is its index.
func sendTogether(t *testing.T, srv *httptest.Server, g *gate, n int, method string, changes ...sitetest.Change) []sitetest.Answer {
	t.Helper()
	answers := make([]sitetest.Answer, n)
	open := sync.OnceFunc(func() { close(g.open) })
	defer open()

	var all sync.WaitGroup
	for i := range n {
		all.Go(func() { answers[i] = send(t, srv, method, append([]sitetest.Change{requestID(i)}, changes...)...) })
		receive(t, g.inside, "the leader's handler")
	}
	awaitFollowers(t, n-1)

	open()
	all.Wait()
	return answers
}

func requestID(id any) sitetest.Change { return sitetest.Set("X-Request-Id", fmt.Sprint(id)) }

func role(a sitetest.Answer) string { return a.Header.Get(middleware.RoleHeader) }

// joining returns a guard under which equal requests share a response.
func joining(opts ...middleware.Option) gin.HandlerFunc {
	return ginlock.New(memlock.New(), user, append([]middleware.Option{middleware.WithJoin(join.New(nil))}, opts...)...)
}

// requireRoles fails unless the first request was the leader and the others were followers.
func requireRoles(t *testing.T, answers []sitetest.Answer) {
	t.Helper()
	for i, a := range answers {
		want := "joined"
		if i == 0 {
			want = "leader"
		}
		require.NoError(t, a.Err, i)
		require.Equal(t, want, role(a), i)
	}
}

// requireFailed checks that the denial failed has replaced an aborted response.
func requireFailed(t *testing.T, got sitetest.Answer) {
	t.Helper()
	require.NoError(t, got.Err)
	require.Equal(t, http.StatusInternalServerError, got.StatusCode)
	require.Contains(t, got.Text, `"reason":"failed"`)
}
