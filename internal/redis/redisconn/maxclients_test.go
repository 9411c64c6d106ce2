package redisconn_test

import (
	"context"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/redis/redisconn"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
)

// A proxy without a server can reset a connection before the dial has returned.
func TestResetBeforeTheTLSHandshakeIsNotAFullServer(t *testing.T) {
	for operation, full := range map[string]bool{"dial": false, "read": true} {
		t.Run(operation, func(t *testing.T) {
			app := redis.NewClient(&redis.Options{Dialer: func(context.Context, string, string) (net.Conn, error) {
				return nil, &net.OpError{Op: operation, Net: "tcp", Err: syscall.ECONNRESET}
			}})
			defer app.Close()
			endpoint := redisconn.FromClient(app, time.Minute)
			defer endpoint.Close()

			err := endpoint.NewClient(1).Ping(t.Context()).Err()
			require.ErrorContains(t, err, "connection reset")
			require.Equal(t, full, redisconn.IsServerFull(err), err)
		})
	}
}

func TestSentinelOutageBehindAProxyIsNotAFullServer(t *testing.T) {
	proxy, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer proxy.Close()
	go func() {
		for {
			conn, err := proxy.Accept()
			if err != nil {
				return
			}
			_ = conn.Close()
		}
	}()

	app := redis.NewFailoverClient(&redis.FailoverOptions{MasterName: "master", SentinelAddrs: []string{proxy.Addr().String()}, MaxRetries: -1})
	defer app.Close()
	endpoint := redisconn.FromClient(app, time.Minute)
	defer endpoint.Close()

	err = endpoint.NewClient(1).Ping(t.Context()).Err()
	require.ErrorContains(t, err, "sentinels")
	require.False(t, redisconn.IsServerFull(err), err)
}

// A resetConn is a connection that a proxy has accepted and then reset.
type resetConn struct{ net.Conn }

func (resetConn) Read([]byte) (int, error)  { return 0, syscall.ECONNRESET }
func (resetConn) Write([]byte) (int, error) { return 0, syscall.ECONNRESET }

// A resettingProxy resets new connections while resets is true. Open connections keep working.
type resettingProxy struct {
	store    *bubble.Store
	endpoint *redisconn.Endpoint
	resets   atomic.Bool
}

func newResettingProxy(t *testing.T) *resettingProxy {
	p := &resettingProxy{store: bubble.NewStore(t, bubble.Single)}
	link := p.store.NewLink()
	link.Delay(0, time.Millisecond) // A connection counts as accepted when it has a round-trip time.

	o := link.Options()
	dial := o.Dialer
	o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
		if p.resets.Load() {
			conn, _ := net.Pipe()
			return resetConn{conn}, nil
		}
		return dial(ctx, network, addr)
	}

	app := redis.NewClient(o)
	p.endpoint = redisconn.FromClient(app, time.Minute)
	t.Cleanup(func() {
		p.endpoint.Close()
		_ = app.Close()
	})
	return p
}

// occupy opens three idle connections of a new client. Another command of that client needs a fourth.
func (p *resettingProxy) occupy(t *testing.T) *redis.Client {
	client := p.endpoint.NewClient(4)
	for range 3 {
		conn := client.Conn()
		t.Cleanup(func() { _ = conn.Close() })
		require.NoError(t, conn.Ping(t.Context()).Err())
	}
	return client
}

func (p *resettingProxy) openConnections() int {
	synctest.Wait()
	return p.store.Servers[0].CurrentConnectionCount()
}

func TestOnlyLastingResetsCloseSpareConnections(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		proxy := newResettingProxy(t)
		proxy.occupy(t)
		connect := func(retained int, reset bool) {
			proxy.resets.Store(reset)
			client := proxy.endpoint.Retain(proxy.endpoint.NewClient(1), redisconn.Retention{Count: retained})
			err := client.Ping(t.Context()).Err()
			require.Equal(t, reset, err != nil, err)
			require.NoError(t, proxy.endpoint.CloseClient(client))
		}

		for range 5 { // The proxy fails for 900 ms at a time.
			connect(1, true)
			time.Sleep(900 * time.Millisecond)
			connect(1, true)
			connect(1, false)
		}
		require.Equal(t, 3, proxy.openConnections())

		connect(1, true)
		time.Sleep(time.Second)
		connect(0, false) // a probe
		connect(1, true)
		require.Equal(t, 1, proxy.openConnections())
	})
}

func TestResetsCloseNothingIfThePoolHasAConnection(t *testing.T) {
	for name, onePool := range map[string]bool{"one client": false, "two clients in one pool": true} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				proxy := newResettingProxy(t)
				if onePool {
					proxy.endpoint.UseOnePool()
				}
				client := proxy.occupy(t)
				if onePool {
					client = proxy.endpoint.NewClient(1)
				}

				proxy.resets.Store(true)
				for range 3 {
					require.Error(t, client.Ping(t.Context()).Err())
					time.Sleep(time.Second)
				}
				require.Equal(t, 3, proxy.openConnections())
			})
		})
	}
}
