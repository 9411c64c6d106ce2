//go:build full

package redsynclock_test

import (
	"context"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

func TestConformanceOnQuorum(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}
	guardtest.Conformance(t, onMasters(t, 3))
}

func TestClusterFailover(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	l := open(t, []redis.UniversalClient{cluster.Client()})
	first := hold(t, l, "key")
	require.NoError(t, first.Release(t.Context()))
	master := cluster.Owner(prefix + "key")
	require.NoError(t, master.Client().Wait(t.Context(), 1, time.Second).Err())
	master.Kill()
	cluster.AwaitOwner(prefix+"key", master)
	require.Greater(t, holdAfterOutage(t, l, "key").Fence(), first.Fence())

	page, err := l.Inspect(t.Context(), lock.Query{})
	require.NoError(t, err, "the former master has no keys to list")
	assert.Len(t, page.Keys, 1)
}

func TestClusterFollowsAMovedSlotWhileAShardHangs(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	l := open(t, []redis.UniversalClient{cluster.Client()}, redsynclock.WithPrefix(""))
	masters := cluster.Masters()
	moving, hanging := cluster.Key(masters[0], "moving"), cluster.Key(masters[2], "hanging")
	lease := hold(t, l, moving)
	cluster.Migrate(moving, masters[1])
	require.NoError(t, lease.Release(t.Context()))

	masters[2].Pause()
	done := make(chan struct{})
	go func() { defer close(done); _ = lockOnce(t, l, hanging) }()
	for range 5 {
		require.NoError(t, lockOnce(t, l, moving))
	}
	masters[2].Resume()
	<-done
}

func TestFairnessOnQuorum(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 3)
	clients := dial(t, servers[0].Addr(), servers[1].Addr(), servers[2].Addr())
	guardtest.Fairness(t, open(t, clients), open(t, clients))
}

func TestFeaturesOnQuorum(t *testing.T) { testFeatures(t, 3) }

func TestClusterWithHooksWarnsAboutEviction(t *testing.T) {
	t.Parallel()
	client := redistest.StartCluster(t, "maxmemory-policy volatile-lru").Client()
	client.AddHook(new(pipelineCounter))
	var events guardtest.Events
	require.NoError(t, lockOnce(t, open(t, []redis.UniversalClient{client}, redsynclock.WithObserver(events.Observe)), "key"))
	require.ErrorContains(t, guardtest.Await[lock.Degraded](t, &events).Err, "volatile-lru")
}

func TestClusterWithHooksNeedsOnlyTheDocumentedCommands(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t, documentedUser(t))
	client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: cluster.Addrs(), Username: "reqlock", Password: "secret"})
	t.Cleanup(func() { _ = client.Close() })
	client.AddHook(new(pipelineCounter))
	require.NoError(t, lockOnce(t, open(t, []redis.UniversalClient{client}), "key"))
	for _, srv := range cluster.Servers() {
		for _, refused := range srv.Client().ACLLog(t.Context(), 100).Val() {
			require.NotEqual(t, "command", refused.Object, "go-redis logs each refused COMMAND")
		}
	}
}

// With ReadOnly, the former master starts the script of a renewal instead of redirecting it.
func TestLeaseSurvivesAPlannedFailoverWithReadOnly(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	client := cluster.Client(func(o *redis.ClusterOptions) { o.ReadOnly = true })
	lease, err := open(t, []redis.UniversalClient{client}).Acquire(t.Context(), "key", lock.Options{})
	require.NoError(t, err)

	cluster.Failover(cluster.Owner(prefix + "key"))
	select {
	case <-lease.Context().Done():
		t.Fatal(context.Cause(lease.Context()))
	case <-time.After(lock.DefaultTTL):
	}
	require.NoError(t, lease.Release(t.Context()))
}

func TestInspectorListsAllMastersOfAWrappedClient(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	l := open(t, []redis.UniversalClient{wrapper{cluster.Client()}})
	peer := open(t, []redis.UniversalClient{cluster.Client()})

	var want, got []string
	for _, master := range cluster.Masters() {
		key := "{" + cluster.Key(master, "order") + "}"
		hold(t, peer, key)
		want = append(want, key)
	}

	page, err := l.Inspect(t.Context(), lock.Query{})
	require.NoError(t, err)
	for _, held := range page.Keys {
		got = append(got, held.Key)
	}
	assert.ElementsMatch(t, want, got)
}
