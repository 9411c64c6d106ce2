//go:build full

package redsynclock_test

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/preset"
)

// A feature returns a function that runs work once for id, and reports whether its result is final.
type feature func(t *testing.T, l lock.Locker, id string, work func(context.Context)) func() bool

func payment(t *testing.T, l lock.Locker, id string, work func(context.Context)) func() bool {
	guard, err := preset.Payments(l, preset.PaymentsConfig{User: fixedKey, Resource: keyfuncs.Const(id)}, middleware.WithObserver(ignoreEvents))
	require.NoError(t, err)
	pod := httplock.Wrap(guard)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		work(r.Context())
		if r.Context().Err() == nil {
			writeRandom(w, r)
		}
	}))
	return func() bool {
		response := post(pod, "/", id)
		return response.Code == http.StatusOK || strings.Contains(response.Body.String(), string(middleware.CutShort))
	}
}

func job(t *testing.T, l lock.Locker, id string, work func(context.Context)) func() bool {
	runner, err := once.New(l, "jobs", time.Hour)
	require.NoError(t, err)
	return func() bool {
		_, _, err := once.Do(t.Context(), runner, id, func(ctx context.Context) (string, error) {
			work(ctx)
			return "done", ctx.Err()
		})
		return err == nil || errors.Is(err, once.ErrOutcomeUnknown)
	}
}

func TestNoWorkOverlapsAfterACrash(t *testing.T) {
	t.Parallel()
	for name, hasSnapshot := range map[string]bool{"empty": false, "from a snapshot": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const maxIdleTime = 100 * time.Millisecond
			srv := redistest.Start(t)
			holder := open(t, dial(t, srv.Addr()))
			rivals := map[string]lock.Locker{
				"active": open(t, dial(t, srv.Addr())),
				"idle":   open(t, dialWith(t, &redis.Options{Addr: srv.Addr(), ConnMaxIdleTime: maxIdleTime})),
				"unused": openUnused(t, srv),
			}
			require.NoError(t, lockOnce(t, rivals["active"], "warm-up"))
			require.NoError(t, lockOnce(t, rivals["idle"], "warm-up"))
			if hasSnapshot {
				require.NoError(t, srv.Client().Save(t.Context()).Err())
			}

			// Each first run continues until its lease is lost.
			var finished sync.WaitGroup
			var duplicates []func() bool
			for pod, rival := range rivals {
				for kind, prepare := range map[string]feature{"payment": payment, "job": job} {
					id := kind + "-on-" + pod
					var running atomic.Bool
					first := prepare(t, holder, id, func(ctx context.Context) {
						running.Store(true)
						<-ctx.Done()
						running.Store(false)
					})
					finished.Go(func() { first() })
					require.Eventually(t, running.Load, patience, time.Millisecond)

					duplicates = append(duplicates, prepare(t, rival, id, func(context.Context) {
						assert.False(t, running.Load(), "%s overlaps its first run", id)
					}))
				}
			}
			time.Sleep(2 * maxIdleTime)

			srv.Restart()
			for _, duplicate := range duplicates {
				finished.Go(func() { assert.Eventually(t, duplicate, lock.DefaultTTL+patience, 100*time.Millisecond) })
			}
			finished.Wait()
		})
	}
}

// openUnused returns a Locker that has opened and closed its first connection.
func openUnused(t *testing.T, srv *redistest.Server) lock.Locker {
	t.Helper()
	var connected atomic.Bool
	o := &redis.Options{Addr: srv.Addr(), ClientName: "unused"}
	o.OnConnect = func(context.Context, *redis.Conn) error {
		connected.Store(true)
		return nil
	}
	l := open(t, dialWith(t, o))

	assert.Eventually(t, func() bool {
		return connected.Load() && !strings.Contains(srv.Client().ClientList(t.Context()).Val(), " name=unused ")
	}, patience, 10*time.Millisecond)
	return l
}

// lockAfterOutage locks key as soon as Redis is available. It returns the grace period that it has met
// instead, or 0.
func lockAfterOutage(t *testing.T, l lock.Locker, key string) (grace time.Duration) {
	t.Helper()
	require.Eventually(t, func() bool {
		err := lockOnce(t, l, key)
		if known, ok := errors.AsType[*lock.UnavailableError](err); ok {
			grace = known.After
		}
		return err == nil || grace > 0
	}, testkit.LongTimeout, 10*time.Millisecond)
	return grace
}

// awaitSync waits until a replica has its master's data.
func awaitSync(t *testing.T, replica *redistest.Server) {
	t.Helper()
	require.Eventually(t, func() bool {
		return strings.Contains(replica.Client().Info(t.Context(), "replication").Val(), "master_link_status:up")
	}, testkit.LongTimeout, 10*time.Millisecond)
}

// skipBeforeRedis7 skips a test that promotes a replica which has just started.
func skipBeforeRedis7(t *testing.T, srv *redistest.Server) {
	if !strings.Contains(srv.Client().Info(t.Context(), "stats").Val(), "total_net_repl_input_bytes") {
		t.Skip("INFO does not show that a master has been a replica")
	}
}

func TestRedisThatStartsAfterTheLockerCausesNoGracePeriod(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	srv.Kill()
	l := open(t, dial(t, srv.Addr()))
	require.ErrorIs(t, lockOnce(t, l, "key"), lock.ErrUnavailable)

	time.Sleep(2 * time.Second) // so that the rounded uptime shows a start after the Locker's
	srv.Restart()
	assert.Zero(t, lockAfterOutage(t, l, "key"))
}

func TestRestartWithAppendOnlyCausesNoGracePeriod(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t, "appendonly yes")
	l := open(t, dial(t, srv.Addr()))
	lease := hold(t, l, "held")

	srv.Restart()
	assert.Zero(t, lockAfterOutage(t, l, "key"))
	assert.NoError(t, lease.Release(t.Context()))
}

func TestSentinelCausesAGracePeriodOnlyIfTheMasterRestartsWithoutAFailover(t *testing.T) {
	t.Parallel()
	sentinel := redistest.StartSentinel(t)
	old := sentinel.Master()
	skipBeforeRedis7(t, old)
	l := open(t, []redis.UniversalClient{sentinel.Client()})
	require.NoError(t, lockOnce(t, l, "key"))

	replicas := sentinel.Replicas()
	for _, replica := range replicas {
		replica.Restart() // so that the next master is a newer process
		awaitSync(t, replica)
	}
	old.Kill()
	promoted := sentinel.AwaitMaster(old)
	assert.Zero(t, lockAfterOutage(t, l, "key"))

	// Without a second failover, the remaining replica copies the empty master.
	for _, s := range sentinel.Sentinels() {
		require.NoError(t, s.Client().Do(t.Context(), "sentinel", "set", sentinel.Name(), "down-after-milliseconds", "600000").Err())
	}
	promoted.Restart()
	for _, replica := range replicas {
		if replica != promoted {
			awaitSync(t, replica)
		}
	}
	assert.Positive(t, lockAfterOutage(t, l, "key"))
}

func TestClusterCausesAGracePeriodOnlyIfAMasterRestartsWithoutAFailover(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	client := cluster.Client()
	l := open(t, []redis.UniversalClient{client})
	old := cluster.Owner(prefix + "key")
	skipBeforeRedis7(t, old)
	require.NoError(t, lockOnce(t, l, "key"))

	old.Kill()
	promoted := cluster.AwaitOwner(prefix+"key", old)
	assert.Zero(t, lockAfterOutage(t, l, "key"), "a failover")

	old.Restart()
	awaitSync(t, old)
	cluster.Failover(promoted)
	cluster.AwaitOwner(prefix+"key", promoted)
	assert.Zero(t, lockAfterOutage(t, l, "key"), "a failover back to the restarted server")

	masters := cluster.Masters()
	other := masters[0]
	if other == old {
		other = masters[1]
	}
	cluster.Migrate(prefix+"key", other)
	assert.Zero(t, lockAfterOutage(t, l, "key"), "resharding")

	// The client must have the new slot map, so that the Locker has its own connection to that master.
	require.Eventually(t, func() bool {
		client.ReloadState(t.Context())
		master, err := client.MasterForKey(t.Context(), prefix+"key")
		return err == nil && master.Options().Addr == other.Addr()
	}, patience, 10*time.Millisecond)
	require.NoError(t, lockOnce(t, l, "key"))
	cluster.Replica(other).Kill()
	other.Restart()
	assert.Positive(t, lockAfterOutage(t, l, "key"), "a restart")
}
