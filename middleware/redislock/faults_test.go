package redislock_test

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// A backend is a server and a proxy in front of it.
type backend struct {
	*redistest.Server
	proxy *redistest.Proxy
}

func startBackend(t testing.TB, config ...string) backend {
	server := redistest.Start(t, config...)
	return backend{server, redistest.NewProxy(t, server.Addr())}
}

// A failure is a fault that a test can inject. over ends the fault, and is nil if the
// fault needs no repair.
type failure struct {
	name        string
	begin, over func(*testing.T, backend)
}

var (
	killed    = failure{"killed", func(_ *testing.T, b backend) { b.Kill() }, func(_ *testing.T, b backend) { b.Restart() }}
	stopped   = failure{"stopped", func(_ *testing.T, b backend) { b.Pause() }, func(_ *testing.T, b backend) { b.Resume() }}
	blackHole = failure{"black hole", func(_ *testing.T, b backend) { b.proxy.BlackHole(true) }, func(_ *testing.T, b backend) { b.proxy.BlackHole(false) }}
	noReplies = failure{"replies lost", func(_ *testing.T, b backend) { b.proxy.DropReplies(true) }, func(_ *testing.T, b backend) { b.proxy.DropReplies(false) }}
	refused   = failure{"refused", func(_ *testing.T, b backend) { b.proxy.Refuse(true); b.proxy.CutAll() }, func(_ *testing.T, b backend) { b.proxy.Refuse(false) }}

	restarted   = failure{"restarted", func(_ *testing.T, b backend) { b.Restart() }, nil}
	cut         = failure{"connections cut", func(_ *testing.T, b backend) { b.proxy.CutAll() }, nil}
	outOfMemory = configured("out of memory", "maxmemory 1", "maxmemory 0")
	replica     = configured("made a replica", "replicaof 127.0.0.1 1", "replicaof no one")
	noScripts   = configured("scripts forbidden", "user default -@scripting", "user default +@all")

	flushed             = failure{"scripts flushed", func(t *testing.T, b backend) { require.NoError(t, b.Client().ScriptFlush(t.Context()).Err()) }, nil}
	clientsKilled       = failure{"clients killed", killClients("normal"), nil}
	subscriptionsKilled = failure{"subscriptions killed", killClients("pubsub"), nil}
	busyScript          = failure{"busy with a script", runForever, func(t *testing.T, b backend) { require.NoError(t, b.Client().ScriptKill(t.Context()).Err()) }}
)

func configured(name, begin, over string) failure {
	return failure{
		name,
		func(t *testing.T, b backend) { configure(t, b.Client(), begin) },
		func(t *testing.T, b backend) { configure(t, b.Client(), over) },
	}
}

// configure applies a line of redis.conf to a running server.
func configure(t testing.TB, client *redis.Client, line string) {
	t.Helper()
	words := strings.Fields(line)
	args := []any{"config", "set"}
	switch words[0] {
	case "user":
		args, words = []any{"acl", "setuser"}, words[1:]
	case "replicaof":
		args = nil
	}

	for _, w := range words {
		args = append(args, w)
	}
	require.NoError(t, client.Do(t.Context(), args...).Err())
}

func killClients(kind string) func(*testing.T, backend) {
	return func(t *testing.T, b backend) {
		require.NoError(t, b.Client().ClientKillByFilter(t.Context(), "TYPE", kind, "SKIPME", "yes").Err())
	}
}

func runForever(t *testing.T, b backend) {
	configure(t, b.Client(), "lua-time-limit 1")
	conn, err := net.Dial("tcp", b.Addr())
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	_, err = fmt.Fprint(conn, "EVAL 'while true do end' 0\r\n")
	require.NoError(t, err)
	eventually(t, func() bool { return redis.HasErrorPrefix(b.Client().Ping(t.Context()).Err(), "BUSY") })
}

// loseReply cuts the connection after Redis has run the script of call, and before the
// reply arrives. call must repeat the script and succeed.
func loseReply(t *testing.T, b backend, call func() error) {
	t.Helper()
	before, done := scriptCalls(b.Server), make(chan error, 1)
	b.proxy.DropReplies(true)
	go func() { done <- call() }()
	eventually(t, func() bool { return scriptCalls(b.Server) > before })
	b.proxy.Hold(true) // the second attempt must wait until replies pass again
	b.proxy.CutAll()
	b.proxy.DropReplies(false)
	b.proxy.Hold(false)
	require.NoError(t, receive(t, done))
	require.Greater(t, scriptCalls(b.Server), before+1)
}

// A proxySet has a proxy for each server of a topology.
type proxySet map[string]*redistest.Proxy // by server address

// dial is a Dialer for clients that discover their servers. It redirects each address to
// its proxy.
func (p proxySet) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	if proxy, ok := p[addr]; ok {
		addr = proxy.Addr()
	}
	return new(net.Dialer).DialContext(ctx, network, addr)
}

func (p proxySet) blackHole(on bool) {
	for _, proxy := range p {
		proxy.BlackHole(on)
	}
}

func proxiesOf(t *testing.T, addrs ...string) proxySet {
	p := make(proxySet)
	for _, addr := range addrs {
		p[addr] = redistest.NewProxy(t, addr)
	}
	return p
}

// sentinelProxies starts a proxy for each server and each sentinel.
func sentinelProxies(t *testing.T, sentinel *redistest.Sentinel) proxySet {
	return proxiesOf(t, append(addrsOf(sentinel.Servers()), sentinel.Addrs()...)...)
}

// quorumProxies starts a proxy for each server, and returns the proxies and their addresses.
func quorumProxies(t *testing.T, servers []*redistest.Server) (proxies []*redistest.Proxy, addrs []string) {
	for _, s := range servers {
		proxy := redistest.NewProxy(t, s.Addr())
		proxies, addrs = append(proxies, proxy), append(addrs, proxy.Addr())
	}
	return proxies, addrs
}

func addrsOf(servers []*redistest.Server) (addrs []string) {
	for _, s := range servers {
		addrs = append(addrs, s.Addr())
	}
	return addrs
}

// A hookedConn calls onWrite before each write.
type hookedConn struct {
	net.Conn
	onWrite func(c *hookedConn, sent string)
	used    bool        // whether an earlier write has happened
	silent  atomic.Bool // whether replies are dropped
}

func (c *hookedConn) Write(b []byte) (int, error) {
	c.onWrite(c, string(b))
	c.used = true
	return c.Conn.Write(b)
}

func (c *hookedConn) Read(b []byte) (int, error) {
	for {
		n, err := c.Conn.Read(b)
		if err != nil || !c.silent.Load() {
			return n, err // a silent connection returns only at its deadline
		}
	}
}

// dialHooked returns a client whose connections are hookedConns.
func dialHooked(t *testing.T, addr string, poolSize int, onWrite func(c *hookedConn, sent string)) *redis.Client {
	return clientWithDialer(t, poolSize, func(ctx context.Context) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		return &hookedConn{Conn: conn, onWrite: onWrite}, err
	})
}

// A roundTripHook runs before each round trip. If it returns an error, the commands are not sent.
type roundTripHook func([]redis.Cmder) error

func (h roundTripHook) DialHook(next redis.DialHook) redis.DialHook { return next }

func (h roundTripHook) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		if err := h([]redis.Cmder{cmd}); err != nil {
			return err
		}
		return next(ctx, cmd)
	}
}

func (h roundTripHook) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return func(ctx context.Context, cmds []redis.Cmder) error {
		if err := h(cmds); err != nil {
			return err
		}
		return next(ctx, cmds)
	}
}

// beforeCommand returns a hook that calls f for each command, including those of a pipeline.
func beforeCommand(f func(redis.Cmder)) roundTripHook {
	return func(cmds []redis.Cmder) error {
		for _, cmd := range cmds {
			f(cmd)
		}
		return nil
	}
}
