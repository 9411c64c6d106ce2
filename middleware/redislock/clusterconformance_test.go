//go:build full && !premerge

package redislock_test

import (
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/locktest"
)

func TestClusterConformance(t *testing.T) {
	t.Parallel()
	if testkit.Isolate(t) {
		return
	}

	cluster := redistest.StartCluster(t)
	locktest.Run(t, func(t *testing.T) locktest.Fixture {
		proxied := proxiesOf(t, cluster.Addrs()...)
		admin := cluster.Client()
		return guardtest.WithMinTTL(locktest.Fixture{
			Locker: open(t, cluster.Client(func(o *redis.ClusterOptions) { o.Dialer = proxied.dial }), conformanceTimeout(t)),
			Peer:   open(t, cluster.Client(), conformanceTimeout(t)),
			MinTTL: realServerTTL,
			Lose:   func(key string) { require.NoError(t, admin.Del(t.Context(), lockKey(key)).Err()) },
			Break:  func() { proxied.blackHole(true) },
			Heal:   func() { proxied.blackHole(false) },
		})
	})
}
