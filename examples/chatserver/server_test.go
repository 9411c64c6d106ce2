package main

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
	"github.com/reqlock/reqlock/examples/chatserver/demomodel"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// pipeListener is an in-memory listener, so that tests can use synctest's clock.
type pipeListener struct {
	conns chan net.Conn
	close sync.Once
}

func (l *pipeListener) Accept() (net.Conn, error) {
	if conn, ok := <-l.conns; ok {
		return conn, nil
	}
	return nil, net.ErrClosed
}

func (l *pipeListener) Close() error {
	l.close.Do(func() { close(l.conns) })
	return nil
}

func (l *pipeListener) Addr() net.Addr { return &net.TCPAddr{} }

// A pipeServer runs serve inside a synctest bubble.
type pipeServer struct {
	t        *testing.T
	listener *pipeListener
	shutdown context.CancelFunc
}

func servePipes(t *testing.T, h http.Handler) pipeServer {
	ctx, shutdown := context.WithCancel(t.Context())
	l := &pipeListener{conns: make(chan net.Conn)}
	served := make(chan error, 1)
	go func() { served <- serve(ctx, l, h) }()
	t.Cleanup(func() { assert.NoError(t, <-served) })
	return pipeServer{t, l, shutdown}
}

// dial opens a connection and writes text to it.
func (s pipeServer) dial(text string) net.Conn {
	client, server := net.Pipe()
	s.t.Cleanup(func() { _ = client.Close() })
	s.listener.conns <- server
	_, err := io.WriteString(client, text)
	require.NoError(s.t, err)
	return client
}

// start sends c, and returns when the server can make no further progress.
func (s pipeServer) start(c call) <-chan response {
	var text strings.Builder
	require.NoError(s.t, c.request(s.t, "http://pipe").Write(&text))
	conn := s.dial(text.String())
	pending := make(chan response, 1)
	go func() { pending <- readResponse(http.ReadResponse(bufio.NewReader(conn), nil)) }()
	synctest.Wait()
	return pending
}

func TestStalledUploadGetsAResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := servePipes(t, memoryHandler(t, demomodel.Model{}, 0))
		for path, status := range map[string]int{"/v1/chat/completions": 408, "/v1/sessions/s/stop": 408, "/v1/unknown": 404} {
			conn := s.dial("POST " + path + " HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{")
			require.NoError(t, conn.SetDeadline(time.Now().Add(readTimeout+time.Second)))
			a := readResponse(http.ReadResponse(bufio.NewReader(conn), nil))
			require.NoError(t, a.err, path)
			assert.Equal(t, status, a.status, path)
		}
	})
}

func TestAnswerOutlastsTheTimeouts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := servePipes(t, memoryHandler(t, demomodel.Model{Delay: writeTimeout / 10}, 0))
		for _, stream := range []bool{false, true} {
			start := time.Now()
			c := call{user: "alice", prompt: "hello", stream: stream}
			requireAnswered(t, c, <-s.start(c), "leader")
			assert.Greater(t, time.Since(start), max(readTimeout, writeTimeout))
		}
	})
}

func TestOnlyStalledReadersAreDisconnected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pieces = 10
		written := make(chan error, 1)
		router := gin.New()
		router.POST("/", limitStalls(writeTimeout), func(c *gin.Context) {
			_, _ = io.Copy(io.Discard, c.Request.Body)
			_, err := c.Writer.Write(make([]byte, pieces*writePiece))
			written <- err
		})
		s := servePipes(t, router)
		const head = "POST / HTTP/1.1\r\nHost: x\r\n"

		s.dial(head + "\r\n")
		require.ErrorIs(t, <-written, os.ErrDeadlineExceeded)

		slow := s.dial(head + "\r\n")
		responses := bufio.NewReader(slow)
		resp, err := http.ReadResponse(responses, nil)
		require.NoError(t, err)
		for range pieces {
			time.Sleep(writeTimeout / 3)
			_, err := io.CopyN(io.Discard, resp.Body, writePiece)
			require.NoError(t, err)
		}
		require.NoError(t, resp.Body.Close())
		require.NoError(t, <-written)

		// The old deadline must not affect the next request on the connection.
		time.Sleep(writeTimeout + time.Second)
		_, err = io.WriteString(slow, head+"Content-Length: 5\r\nExpect: 100-continue\r\n\r\n")
		require.NoError(t, err)
		assert.Equal(t, http.StatusContinue, readResponse(http.ReadResponse(responses, nil)).status)
	})
}

// requireCancelled checks for a 503, or for an error event if c is streamed.
func requireCancelled(t *testing.T, c call, a response, code string) {
	t.Helper()
	if c.stream {
		requireAborted(t, a, "server_error", code)
		return
	}
	require.NoError(t, a.err)
	require.Equal(t, http.StatusServiceUnavailable, a.status)
	requireError(t, a.body, "server_error", code)
}

func TestLostLockIsReportedToAllClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		model := contextSpy{demomodel.Model{Delay: time.Hour}, make(chan context.Context, 1)}
		s := servePipes(t, newHandler(t, guardtest.NewLosable(), model, config{}))
		for _, stream := range []bool{false, true} {
			c := call{user: "alice", stream: stream}
			leader, follower := s.start(c), s.start(c)
			guardtest.Lose(<-model.runs, lock.ErrExpired)
			requireCancelled(t, c, <-leader, "lost")
			requireCancelled(t, c, <-follower, "lost")
		}
	})
}

func TestBusyBrowserCanReadTheErrorEvent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := memoryHandler(t, demomodel.Model{Delay: time.Hour}, 0)
		s := servePipes(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			r.Header.Set("Origin", "http://pipe")
			h.ServeHTTP(w, r)
		}))
		c := call{user: "alice", stream: true}
		leader, follower := s.start(c), s.start(c)

		do(h, "POST", "/v1/sessions/default/stop", "", chatapi.UserHeader, "alice")
		time.Sleep(3 * time.Second)
		assert.Zero(t, len(leader)+len(follower), "a connection was closed too early")
		requireStopped(t, <-leader, true)
		requireStopped(t, <-follower, true)
	})
}

func TestShutdownCancelsSlowAnswers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		otherPod, err := locks.Acquire(t.Context(), "header%3Acarol:default", lock.Options{})
		require.NoError(t, err)
		defer func() { assert.NoError(t, otherPod.Release(t.Context())) }()
		model := contextSpy{demomodel.Model{Delay: time.Hour}, make(chan context.Context, 10)}
		s := servePipes(t, newHandler(t, locks, model, config{policy: policyWait, wait: time.Hour}))

		calls := []call{
			{user: "bob"}, {user: "alice", stream: true}, // leaders
			{user: "bob"}, {user: "alice", stream: true}, // followers
			{user: "alice"}, // waiting
		}
		var pending []<-chan response
		for _, c := range calls {
			pending = append(pending, s.start(c))
		}
		carol := call{user: "carol"}
		behindOtherPod := s.start(carol)

		s.shutdown()
		for i, c := range calls {
			requireCancelled(t, c, <-pending[i], "shutting_down")
		}
		requireCancelled(t, carol, <-behindOtherPod, "unavailable")
		assert.Len(t, model.runs, 3)
	})
}

func TestShutdownLetsAnswersFinish(t *testing.T) {
	t.Parallel()
	_, model, pods := startService(t, 2)
	for i, signal := range []func(){pods[0].Terminate, pods[1].Interrupt} {
		c := call{user: "alice", prompt: "wait for me", stream: true}
		pending := c.start(t, pods[i].url)
		run := model.next(t)
		run.say(t, "Well, ")

		signal()
		pods[i].WaitFor("shutting down")
		run.finish(t)
		requireAnswered(t, c, receive(t, pending), "leader")
		assert.Zero(t, pods[i].ExitCode())
	}
}

func TestSecondSignalExitsImmediately(t *testing.T) {
	t.Parallel()
	p := startPod(t, "-model-delay", "1h")
	call{user: "alice"}.open(t, p.url)
	p.Interrupt()
	p.WaitFor("shutting down")
	p.Terminate() // A process that a script starts in the background ignores SIGINT by default.
	assert.Equal(t, -1, p.ExitCode())
}
