//go:build full && !premerge

package redistest_test

import (
	"bufio"
	"bytes"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// start returns a server, a proxy in front of it, and a connection through the proxy.
func start(t *testing.T) (*redistest.Server, *redistest.Proxy, *net.TCPConn) {
	t.Helper()
	srv := redistest.Start(t)
	p := redistest.NewProxy(t, srv.Addr())
	c := dial(t, p.Addr())
	requireWorks(t, c)
	return srv, p, c
}

// requireWorks requires that a connection carries a command and its reply.
func requireWorks(t *testing.T, c net.Conn) {
	t.Helper()
	got, err := roundTrip(c, "PING")
	require.NoError(t, err)
	require.Equal(t, "+PONG\r\n", got)
}

// requireSilent requires that a connection receives neither data nor EOF for a short time.
func requireSilent(t *testing.T, c net.Conn) {
	t.Helper()
	require.NoError(t, c.SetReadDeadline(time.Now().Add(50*time.Millisecond)))
	_, err := c.Read(make([]byte, 1))
	require.ErrorIs(t, err, os.ErrDeadlineExceeded)
	require.NoError(t, c.SetReadDeadline(time.Now().Add(10*time.Second)))
}

// requireReset requires that a connection has been reset.
func requireReset(t *testing.T, c net.Conn) {
	t.Helper()
	_, err := c.Read(make([]byte, 1))
	require.ErrorIs(t, err, syscall.ECONNRESET)
}

func send(t *testing.T, c net.Conn, command string) {
	t.Helper()
	_, err := fmt.Fprintf(c, "%s\r\n", command)
	require.NoError(t, err)
}

// awaitKeys waits until the server has exactly these keys.
func awaitKeys(t *testing.T, srv *redistest.Server, keys ...string) {
	t.Helper()
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		assert.Equal(c, keys, srv.Keys("*"))
	}, 10*time.Second, time.Millisecond)
}

func TestProxyDelay(t *testing.T) {
	_, p, c := start(t)
	const oneWay = 50 * time.Millisecond
	p.Delay(oneWay)
	begin := time.Now()
	requireWorks(t, c)
	assert.GreaterOrEqual(t, time.Since(begin), 2*oneWay)

	// Later data does not overtake delayed data.
	send(t, c, "ECHO slow")
	p.Delay(0)
	send(t, c, "ECHO fast")
	got, err := io.ReadAll(io.LimitReader(c, 20))
	require.NoError(t, err)
	assert.Equal(t, "$4\r\nslow\r\n$4\r\nfast\r\n", string(got))
}

// The proxy keeps reading while earlier bytes are delayed, so the client can write more than the
// socket buffers hold.
func TestProxyDelayKeepsThroughput(t *testing.T) {
	_, p, c := start(t)
	p.Delay(time.Hour)
	_, err := c.Write(make([]byte, 16<<20))
	require.NoError(t, err)
}

func TestProxyForwardsLargeStreams(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()

	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { // echo server
		c, err := l.Accept()
		if assert.NoError(t, err) {
			defer c.Close()
			assert.NoError(t, c.SetDeadline(time.Now().Add(10*time.Second)))
			_, err = io.Copy(c, c)
			assert.NoError(t, err)
		}
	})

	p := redistest.NewProxy(t, l.Addr().String())
	p.Delay(5 * time.Millisecond)
	c := dial(t, p.Addr())
	data := make([]byte, 8<<20)
	_, _ = rand.Read(data)

	wg.Go(func() {
		_, err := c.Write(data)
		assert.NoError(t, err)
		assert.NoError(t, c.CloseWrite())
	})
	got, err := io.ReadAll(c)
	require.NoError(t, err)
	require.True(t, bytes.Equal(data, got))
}

func TestProxyHold(t *testing.T) {
	srv, p, c := start(t)
	closed := dial(t, p.Addr())
	requireWorks(t, closed)

	p.Hold(true)
	send(t, c, "SET a 1")
	send(t, closed, "SET b 1")
	require.NoError(t, closed.Close())
	requireSilent(t, c)
	require.Empty(t, srv.Keys("*"))

	p.Hold(false)
	got, err := bufio.NewReader(c).ReadString('\n')
	require.NoError(t, err)
	require.Equal(t, "+OK\r\n", got)
	awaitKeys(t, srv, "a", "b")
}

func TestProxyBlackHole(t *testing.T) {
	srv, p, c := start(t)
	idle := dial(t, p.Addr())
	requireWorks(t, idle)
	p.BlackHole(true)
	late := dial(t, p.Addr())
	send(t, c, "SET a 1")
	send(t, late, "SET b 1")
	requireSilent(t, c)
	requireSilent(t, late)
	require.Empty(t, srv.Keys("*"))

	p.BlackHole(false)
	requireReset(t, c)
	requireReset(t, late)
	requireWorks(t, idle)
	requireWorks(t, dial(t, p.Addr()))
	require.Empty(t, srv.Keys("*"))
}

// Neither side sees the other close, and even a dead server appears to be up.
func TestProxyBlackHoleHidesClosedConnections(t *testing.T) {
	srv, p, c := start(t)
	closed := dial(t, p.Addr())
	_, err := roundTrip(closed, "CLIENT SETNAME closed")
	require.NoError(t, err)
	listed := func() bool { return strings.Contains(srv.Client().ClientList(t.Context()).Val(), "name=closed") }
	require.True(t, listed())

	p.BlackHole(true)
	require.NoError(t, closed.Close())
	requireSilent(t, c) // Gives the proxy time to detect the closed connection.
	require.True(t, listed())

	srv.Kill()
	requireSilent(t, c)
	late := dial(t, p.Addr())
	requireSilent(t, late)

	p.BlackHole(false)
	requireReset(t, c)
	requireReset(t, late)
}

func TestProxyDropReplies(t *testing.T) {
	srv, p, c := start(t)
	idle := dial(t, p.Addr())
	requireWorks(t, idle)

	p.DropReplies(true)
	send(t, c, "SET a 1")
	awaitKeys(t, srv, "a")
	late := dial(t, p.Addr())
	send(t, late, "SET b 1")
	awaitKeys(t, srv, "a", "b")
	requireSilent(t, c)
	requireSilent(t, late)

	p.DropReplies(false)
	requireReset(t, c)
	requireReset(t, late)
	requireWorks(t, idle)
}

func TestProxyRefuse(t *testing.T) {
	_, p, c := start(t)
	addr := p.Addr()
	p.Refuse(true)
	p.Refuse(true)
	require.ErrorIs(t, ping(addr), syscall.ECONNREFUSED)
	requireWorks(t, c)
	p.Refuse(false)
	p.Refuse(false)
	require.Equal(t, addr, p.Addr())
	require.NoError(t, ping(addr))
}

func TestProxyCutAll(t *testing.T) {
	_, p, c := start(t)
	other := dial(t, p.Addr())
	requireWorks(t, other)
	p.CutAll()
	requireReset(t, c)
	requireReset(t, other)
	requireWorks(t, dial(t, p.Addr()))
}

func TestProxyResetsConnectionsWhileTheServerIsDown(t *testing.T) {
	srv, p, c := start(t)
	srv.Kill()
	_, err := c.Read(make([]byte, 1))
	require.Error(t, err, "the proxy must close the client's connection too")
	require.ErrorIs(t, ping(p.Addr()), syscall.ECONNRESET)
	srv.Restart()
	requireWorks(t, dial(t, p.Addr()))
}

// TestMain checks that no goroutine is left.
func TestProxyEndsWithTheTest(t *testing.T) {
	for _, tc := range []struct {
		name string
		set  func(*redistest.Proxy)
	}{
		{"delay", func(p *redistest.Proxy) { p.Delay(time.Hour) }},
		{"hold", func(p *redistest.Proxy) { p.Hold(true) }},
		{"black hole", func(p *redistest.Proxy) { p.BlackHole(true) }},
		{"drop replies", func(p *redistest.Proxy) { p.DropReplies(true) }},
		{"refuse", func(p *redistest.Proxy) { p.Refuse(true) }},
		{"server paused", func(*redistest.Proxy) {}},
	} {
		var addr string
		t.Run(tc.name, func(t *testing.T) {
			srv, p, c := start(t)
			addr = p.Addr()

			tc.set(p)
			srv.Pause()
			send(t, c, "PING")
		})
		assert.ErrorIs(t, ping(addr), syscall.ECONNREFUSED)
	}
}

func TestProxyLoseDropsOnlyMatchingMessages(t *testing.T) {
	srv, p, c := start(t)
	other := dial(t, srv.Addr())
	send(t, c, "SUBSCRIBE inbox")
	r := bufio.NewReader(c)
	for range 6 { // the acknowledgement
		_, err := r.ReadString('\n')
		require.NoError(t, err)
	}

	p.Lose("secret")
	publish := func(message string) {
		got, err := roundTrip(other, "PUBLISH inbox "+message)
		require.NoError(t, err)
		require.Equal(t, ":1\r\n", got)
	}

	publish("secret")
	requireSilent(t, c)

	publish("open")
	var got []string
	for range 7 {
		line, err := r.ReadString('\n')
		require.NoError(t, err)
		got = append(got, line)
	}
	require.Equal(t, "open\r\n", got[6], "later messages must still arrive")

	p.Lose("")
	requireWorks(t, other)
}

// The proxy can be in the middle of accepting a connection when the outage begins.
func TestNoConnectionSurvivesRefuseAndCutAll(t *testing.T) {
	srv := redistest.Start(t)
	p := redistest.NewProxy(t, srv.Addr())
	for range 300 {
		conns := []net.Conn{dial(t, p.Addr()), dial(t, p.Addr()), dial(t, p.Addr())}

		p.Refuse(true)
		p.CutAll()
		for _, c := range conns {
			_, err := roundTrip(c, "PING")
			require.Error(t, err)
			require.NoError(t, c.Close())
		}
		p.Refuse(false)
	}
}
