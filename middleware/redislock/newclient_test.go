package redislock_test

import (
	"crypto/tls"
	"net"
	"strings"
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
)

// tlsPort returns the lines of redis.conf that add a TLS port, its address, and a client's configuration.
func tlsPort(t *testing.T) (config []string, addr string, trust *tls.Config) {
	cert, key, trust := certificate(t)
	addr = redistest.FreeAddr(t)
	_, port, _ := net.SplitHostPort(addr)
	config = []string{"tls-port " + port, "tls-cert-file " + cert, "tls-key-file " + key, "tls-ca-cert-file " + cert, "tls-auth-clients no"}
	return config, addr, trust
}

// startClusterOfOne starts a Cluster whose only node has all slots.
func startClusterOfOne(t *testing.T, config ...string) *redistest.Server {
	server := redistest.Start(t, append(config, "cluster-enabled yes", "cluster-announce-ip 127.0.0.1")...)
	require.NoError(t, server.Client().ClusterAddSlotsRange(t.Context(), 0, 16383).Err())
	awaitClusterUp(t, server)
	return server
}

func awaitClusterUp(t *testing.T, server *redistest.Server) {
	eventually(t, func() bool {
		return strings.Contains(server.Client().ClusterInfo(t.Context()).Val(), "cluster_state:ok")
	})
}

func dialCluster(t *testing.T, addr string, newClient func(*redis.Options) *redis.Client) *redis.ClusterClient {
	client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{addr}, NewClient: newClient})
	t.Cleanup(func() { _ = client.Close() })
	return client
}

func TestNewClientFunctionCanEnableTLS(t *testing.T) {
	t.Parallel()
	config, addr, trust := tlsPort(t)
	startClusterOfOne(t, append(config, "tls-cluster yes")...)
	for name, newClient := range map[string]func(*redis.Options) *redis.Client{
		"in its argument": func(o *redis.Options) *redis.Client {
			o.TLSConfig = trust
			return redis.NewClient(o)
		},
		"in a copy": func(o *redis.Options) *redis.Client {
			secured := *o
			secured.TLSConfig = trust
			return redis.NewClient(&secured)
		},
	} {
		t.Run(name, func(t *testing.T) {
			l := open(t, dialCluster(t, addr, newClient))
			release(t, acquire(t, l, "key", lock.Options{}))
			_, err := l.Records().Get(t.Context(), record)
			require.NoError(t, err)
		})
	}
}
