package redisconn_test

import (
	"context"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/redis/redisconn"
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
