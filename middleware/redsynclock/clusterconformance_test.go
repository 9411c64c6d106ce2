//go:build full && !premerge

package redsynclock_test

import (
	"context"
	"crypto/rand"
	"net"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/locktest"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// Each server has a proxy, so that the suite can cut the Locker off.
func TestConformanceOnCluster(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}
	cluster := redistest.StartCluster(t)
	direct := cluster.Client()

	guardtest.Conformance(t, func(t *testing.T) locktest.Fixture {
		proxies := make(map[string]*redistest.Proxy)
		for _, srv := range cluster.Servers() {
			proxies[srv.Addr()] = redistest.NewProxy(t, srv.Addr())
		}

		dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
			if proxy, ok := proxies[addr]; ok {
				addr = proxy.Addr()
			}
			return new(net.Dialer).DialContext(ctx, network, addr)
		}
		client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: cluster.Addrs(), Dialer: dial})
		t.Cleanup(func() { _ = client.Close() })

		cut := func(on bool) {
			for _, proxy := range proxies {
				proxy.BlackHole(on)
			}
		}

		prefix := rand.Text()
		return locktest.Fixture{
			Locker:    open(t, []redis.UniversalClient{client}, redsynclock.WithPrefix(prefix)),
			Peer:      open(t, []redis.UniversalClient{direct}, redsynclock.WithPrefix(prefix)),
			LocalWork: true,
			MinTTL:    time.Second,
			Lose:      func(key string) { require.NoError(t, direct.Del(t.Context(), prefix+key).Err()) },
			Break:     func() { cut(true) },
			Heal:      func() { cut(false) },
		}
	})
}
