package redisconn_test

import (
	"context"
	"io"
	"net"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/auth"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/redis/redisconn"
)

// failHandshakes sends ten commands to a server that greets each connection with reply, and then
// stays silent. It returns a function that reports whether the client has closed all connections.
func failHandshakes(t *testing.T, reply string) (allClosed func() bool) {
	const commands = 10
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	var accepted, closed atomic.Int32
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			accepted.Add(1)
			go func() {
				defer conn.Close()
				_, _ = conn.Read(make([]byte, 1))
				_, _ = io.WriteString(conn, reply)
				_, _ = io.Copy(io.Discard, conn)
				closed.Add(1)
			}()
		}
	}()

	app := redis.NewClient(&redis.Options{Addr: listener.Addr().String(), Password: "secret"})
	t.Cleanup(func() { _ = app.Close() })
	endpoint := redisconn.FromClient(app, 50*time.Millisecond)
	t.Cleanup(func() { _ = endpoint.Close() })
	client := endpoint.NewClient(2)

	for range commands {
		require.Error(t, client.Ping(t.Context()).Err())
	}
	return func() bool { return closed.Load() > 0 && closed.Load() == accepted.Load() }
}

func TestStalledHandshakeClosesItsSocket(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	require.Eventually(t, failHandshakes(t, ""), 5*time.Second, 10*time.Millisecond)
}

func TestRefusedHandshakeLeaksNoSocket(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	allClosed := failHandshakes(t, "-WRONGPASS invalid password\r\n-WRONGPASS invalid password\r\n")
	require.Eventually(t, allClosed, 5*time.Second, 10*time.Millisecond)
}

// A provider keeps its listeners, as a real one does.
type provider struct{ listeners sync.Map }

func (p *provider) Subscribe(l auth.CredentialsListener) (auth.Credentials, auth.UnsubscribeFunc, error) {
	p.listeners.Store(l, nil)
	return auth.NewBasicCredentials("", "secret"), func() error {
		p.listeners.Delete(l)
		return nil
	}, nil
}

func (p *provider) unused() bool {
	for range p.listeners.Range {
		return false
	}
	return true
}

func TestFailedHandshakeLeaksNoSubscription(t *testing.T) {
	p := new(provider)
	e := redisconn.FromOptions(&redis.Options{StreamingCredentialsProvider: p, Dialer: func(context.Context, string, string) (net.Conn, error) {
		return nil, net.ErrClosed
	}}, time.Hour, redis.NewClient)
	defer e.Close()

	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	require.Error(t, e.NewClient(1).Ping(t.Context()).Err())
	require.Eventually(t, p.unused, 5*time.Second, 10*time.Millisecond)
}

// go-redis dials in the background. A late dial would reconnect a closed failover client to Sentinel.
func TestCloseCancelsDials(t *testing.T) {
	dials := make(chan context.Context, 1)
	e := redisconn.FromOptions(&redis.Options{DialTimeout: time.Hour, Dialer: func(ctx context.Context, _, _ string) (net.Conn, error) {
		dials <- ctx
		<-ctx.Done()
		return nil, ctx.Err()
	}}, time.Hour, redis.NewClient)
	go e.NewClient(1).Ping(t.Context())
	dial := <-dials

	require.NoError(t, e.Close())
	require.Eventually(t, func() bool { return dial.Err() != nil }, 5*time.Second, time.Millisecond)
}
