//go:build full

package redislockers_test

import (
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func TestNoOperationRunsAgainAfterACrash(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		servers  int
		snapshot bool
	}{
		"one server returns empty":           {1, false},
		"one server returns from a snapshot": {1, true},
		"a quorum returns empty":             {3, false},
		"a quorum returns from a snapshot":   {3, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			servers := redistest.StartMasters(t, tt.servers)
			connect := func() (clients []redis.UniversalClient) {
				for _, server := range servers {
					client := redis.NewClient(&redis.Options{Addr: server.Addr()})
					t.Cleanup(func() { _ = client.Close() })
					clients = append(clients, client)
				}
				return clients
			}
			workers := startServices(t, connect)
			others := startServices(t, connect)

			want := map[string]outcome{"early": unknown, "finished": unknown, "running": unknown}
			finish(t, others, "early") // A pod has a grace period only if it has used its Locker.
			if tt.snapshot {
				want["early"] = replayed
				for _, server := range servers {
					require.NoError(t, server.Client().Save(t.Context()).Err())
				}
			}
			finish(t, workers, "finished")
			for _, s := range workers {
				for _, f := range s.features {
					s.keepRunning(t, f, "running")
				}
			}

			for _, server := range servers {
				server.Kill()
			}
			for _, server := range servers {
				server.Restart()
			}

			assertRetries(t, others, want)
		})
	}
}

func TestNoOperationRunsAgainAfterACrashOfASeparateStore(t *testing.T) {
	t.Parallel()
	locks, store := redistest.Start(t), redistest.Start(t)
	startOn := func(storeAddr string) (services []*service) {
		for _, kind := range kinds {
			client := redis.NewClient(&redis.Options{Addr: storeAddr})
			t.Cleanup(func() { _ = client.Close() })
			s := newServiceOn(t, payment, startPod(t, kind, locks.Client()).locks, startPod(t, kind, client).locks)
			s.kind = kind
			s.features = []feature{payment}
			services = append(services, s)
		}
		return services
	}
	link := redistest.NewProxy(t, store.Addr())
	workers := startOn(link.Addr())
	others := startOn(store.Addr())
	finish(t, others, "early")
	finish(t, workers, "finished")

	link.Hold(true) // The retries arrive before the workers can restore their claims.
	store.Restart()
	time.AfterFunc(time.Second, func() { link.Hold(false) })

	assertRetries(t, others, map[string]outcome{"finished": unknown})
}

func TestNoOperationRunsAgainAfterASentinelFailover(t *testing.T) {
	t.Parallel()
	topology := redistest.StartSentinel(t)
	connect := func() []redis.UniversalClient { return []redis.UniversalClient{topology.Client()} }
	workers := startServices(t, connect)
	master := topology.Master()

	disconnectReplicas(t, master)
	finish(t, workers, "1")
	master.Kill()
	topology.AwaitMaster(master)

	for _, s := range workers {
		s.awaitRestored(t, len(unrepeatable))
	}
	assertRetries(t, startServices(t, connect), map[string]outcome{"1": unknown})
}

func TestNoOperationRunsAgainAfterAClusterFailover(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	connect := func() []redis.UniversalClient { return []redis.UniversalClient{cluster.Client()} }
	workers := startServices(t, connect)
	master := cluster.Masters()[0]
	slotKey := cluster.Key(master, "key")

	disconnectReplicas(t, master)
	const jobs = 20
	lost := make(map[*service][]string)
	for _, s := range workers {
		for i := range jobs {
			id := strconv.Itoa(i)
			require.Equal(t, ran, s.retry(job, id))
			if records := master.Keys("*{once:" + s.kind + ":" + id + "}:replay:*"); len(records) > 0 {
				lost[s] = append(lost[s], id)
			}
		}
		require.NotEmpty(t, lost[s])
	}
	master.Kill()
	cluster.AwaitOwner(slotKey, master)

	var retries sync.WaitGroup
	defer retries.Wait()
	for s, ids := range lost {
		s.awaitRestored(t, len(ids))
		newcomer := startService(t, s.kind, connect()...)
		for _, id := range ids {
			retries.Go(func() { assert.Equal(t, unknown, newcomer.retry(job, id), "%s, job %s", s.kind, id) })
		}
	}
}

// startServices returns one service for each Locker.
func startServices(t *testing.T, connect func() []redis.UniversalClient) (services []*service) {
	for _, kind := range kinds {
		services = append(services, startService(t, kind, connect()...))
	}
	return services
}

// finish runs an operation with each unrepeatable feature on each service.
func finish(t *testing.T, services []*service, id string) {
	for _, s := range services {
		for _, f := range s.features {
			require.Equal(t, ran, s.retry(f, id))
		}
	}
}

// assertRetries concurrently retries the operations with the IDs in want.
func assertRetries(t *testing.T, services []*service, want map[string]outcome) {
	var retries sync.WaitGroup
	for _, s := range services {
		for _, f := range s.features {
			for id := range want {
				retries.Go(func() { assert.Equal(t, want[id], s.retry(f, id), "%s, %s, %s", s.kind, f, id) })
			}
		}
	}
	retries.Wait()
}

// disconnectReplicas keeps all later writes of master from its replicas.
func disconnectReplicas(t *testing.T, master *redistest.Server) {
	require.NoError(t, master.Client().ACLSetUser(t.Context(), "default", "-psync", "-sync").Err())
	require.NoError(t, master.Client().ClientKillByFilter(t.Context(), "type", "replica").Err())
}

// awaitRestored waits for warnings about the given number of claims. The tests on the fake clock check the time.
func (s *service) awaitRestored(t *testing.T, claims int) {
	start := time.Now()
	require.Eventually(t, func() bool {
		total := 0
		for _, n := range s.restored() {
			total += n
		}
		return total == claims
	}, patience, 10*time.Millisecond)
	t.Logf("%s: waited %v for the restoration", s.kind, time.Since(start))
}
