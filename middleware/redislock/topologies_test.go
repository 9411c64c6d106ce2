package redislock_test

import (
	"context"
	"net"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// proxies stand between a client and the servers of a topology.
type proxies map[string]*redistest.Proxy // by the address of the server

func proxiesOf(t *testing.T, addrs ...string) proxies {
	p := make(proxies)
	for _, addr := range addrs {
		p[addr] = redistest.NewProxy(t, addr)
	}
	return p
}

// dial is the Dialer of a client whose servers tell it of each other.
func (p proxies) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	if proxy, ok := p[addr]; ok {
		addr = proxy.Addr()
	}
	return new(net.Dialer).DialContext(ctx, network, addr)
}

func (p proxies) blackHole(on bool) {
	for _, proxy := range p {
		proxy.BlackHole(on)
	}
}

// openQuorum returns a Locker on several servers that is closed when the test ends.
func openQuorum(t testing.TB, addrs []string, opts ...redislock.Option) *redislock.Locker {
	t.Helper()
	clients := make([]redis.UniversalClient, len(addrs))
	for i, addr := range addrs {
		clients[i] = dial(t, addr)
	}
	l, err := redislock.NewQuorum(clients, append([]redislock.Option{unobserved, longTimeout}, opts...)...)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	return l
}

func addrsOf(servers []*redistest.Server) (addrs []string) {
	for _, s := range servers {
		addrs = append(addrs, s.Addr())
	}
	return addrs
}

// awaitKeyQueued waits until as many wait for a key in Redis.
func awaitKeyQueued(t *testing.T, server *redistest.Server, key string, n int64) {
	t.Helper()
	require.Eventually(t, func() bool {
		return server.Client().ZCard(t.Context(), "reqlock:{"+key+"}:queue").Val() == n
	}, patience, time.Millisecond)
}

// quorumLines returns proxies before servers, and their addresses.
func quorumLines(t *testing.T, servers []*redistest.Server) (lines []*redistest.Proxy, addrs []string) {
	for _, s := range servers {
		line := redistest.NewProxy(t, s.Addr())
		lines, addrs = append(lines, line), append(addrs, line.Addr())
	}
	return lines, addrs
}
