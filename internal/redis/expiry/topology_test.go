//go:build full

package expiry_test

import (
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestClusterReportsEveryMaster(t *testing.T) {
	t.Parallel()
	cluster, f := redistest.StartCluster(t, notifications), &fleet{t: t, kind: "redislock"}
	client := cluster.Client()
	f.start(client)
	f.start(client)
	for _, srv := range cluster.Servers() {
		awaitSubscribers(t, srv, channel, 2)
	}

	for i, master := range cluster.Masters() {
		f.abandon(client, cluster.Key(master, "order"))
		f.awaitExpired(i + 1)
	}
}

func TestSubscriptionFollowsSentinel(t *testing.T) {
	t.Parallel()
	sentinel, f := redistest.StartSentinel(t, notifications), &fleet{t: t, kind: "redsynclock"}
	client, old := sentinel.Client(), sentinel.Master()
	f.start(client)
	awaitSubscribers(t, old, channel, 1)
	old.Kill()
	master := sentinel.AwaitMaster(old).Client()
	require.Eventually(t, func() bool {
		master.SetNX(t.Context(), "reqlock:mutex:order", "holder", tick)
		return len(f.expired()) > 0
	}, timeout, tick)
}

func TestQuorumReportsOncePerLease(t *testing.T) {
	t.Parallel()
	masters, f := redistest.StartMasters(t, 3, notifications), &fleet{t: t}
	clients := []redis.UniversalClient{masters[0].Client(), masters[1].Client(), masters[2].Client()}
	l, err := redislock.NewQuorum(clients, redislock.WithExpiryEvents(), redislock.WithObserver(f.events.Observe))
	require.NoError(t, err)
	defer l.Close()
	awaitSubscribers(t, masters[0], channel, 1)

	want := []lock.Expired{{Name: "reqlock:{a}:lock"}, {Name: "reqlock:{b}:lock"}}
	for i, e := range want {
		for _, client := range clients {
			require.NoError(t, client.Set(t.Context(), e.Name, "holder", tick).Err())
		}
		f.awaitExpired(i + 1)
	}
	require.Equal(t, want, f.expired())
}
