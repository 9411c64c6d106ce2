//go:build full

package pglock_test

import (
	"context"
	"errors"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
)

func TestConformance(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}
	guardtest.Conformance(t, onDatabase(pgtest.Database(t)))
}

func TestConformanceBehindPgBouncer(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}
	guardtest.Conformance(t, onDatabase(pgtest.Bouncer(t, pgtest.Database(t))))
}

func TestReleaseAtAnyMomentWakesAnotherProcess(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Database(t))
	holder, waiter := open(t, pool), open(t, pool, neverPoll)
	for i := range 100 {
		lease := hold(t, holder, "key")
		result := startWaiter(t, waiter, "key")
		time.Sleep(time.Duration(i) * 30 * time.Microsecond)
		require.NoError(t, lease.Release(t.Context()))
		require.NoError(t, <-result)
	}
}

// A deadlock or a serialization failure would appear as ErrUnavailable.
func TestOverlappingBatchesUnderSerializableDefault(t *testing.T) {
	pool := migrated(t, pgtest.Database(t)+"&default_transaction_isolation=serializable")
	var fences [64]atomic.Uint64
	var callers sync.WaitGroup
	for pod := range uint64(4) {
		l := open(t, pool)
		for caller := range uint64(32) {
			callers.Go(func() {
				random := rand.New(rand.NewPCG(pod, caller))
				for i := 0; i < testkit.Size(100, 3000) && !t.Failed(); i++ {
					key := random.IntN(len(fences))
					lease, err := l.Acquire(t.Context(), strconv.Itoa(key), lock.Options{TTL: longTTL})
					if !errors.Is(err, lock.ErrBusy) && assert.NoError(t, err) {
						assert.Less(t, fences[key].Swap(lease.Fence()), lease.Fence())
						assert.NoError(t, lease.Release(t.Context()))
					}
				}
			})
		}
	}
	callers.Wait()
}

func TestManyLeasesOnFourConnections(t *testing.T) {
	t.Parallel()
	ttl, duration := testkit.Size(3*time.Second, lock.DefaultTTL), testkit.Size(3*time.Second, time.Minute)
	url := pgtest.Start(t, "fsync="+testkit.Size("off", "on")).URL("postgres")
	admin := migrated(t, url)
	execSQL(t, admin, "VACUUM ANALYZE reqlock_locks") // the planner expects an empty table
	pool, connects := countingPool(t, url)
	l := open(t, pool)

	leases := make([]lock.Lease, testkit.Size(100, 5000))
	for i := range leases {
		var err error
		leases[i], err = l.Acquire(t.Context(), strconv.Itoa(i), lock.Options{TTL: ttl})
		require.NoError(t, err)
	}
	hold(t, open(t, admin), "busy")
	_, err := l.Acquire(t.Context(), "busy", lock.Options{Wait: duration}) // also starts the listener
	require.ErrorIs(t, err, lock.ErrBusy)

	for _, lease := range leases {
		require.NoError(t, lease.Release(t.Context()))
	}
	require.LessOrEqual(t, connects.Load(), int64(4))
}

// Each login leaves too little of the timeout for the first statement.
func TestSlowLoginFinishes(t *testing.T) {
	t.Parallel()

	url := pgtest.Database(t)
	migrated(t, url)
	slow, proxy := proxied(t, url)
	proxy.Delay(50 * time.Millisecond)

	pool := pgtest.Pool(t, slow.Config().ConnString(), func(c *pgxpool.Config) {
		var started sync.Map // by the context of the attempt
		c.BeforeConnect = func(ctx context.Context, _ *pgx.ConnConfig) error {
			started.Store(ctx, time.Now())
			return nil
		}
		c.AfterConnect = func(ctx context.Context, _ *pgx.Conn) error {
			start, _ := started.Load(ctx)
			time.Sleep(700*time.Millisecond - time.Since(start.(time.Time)))
			return ctx.Err()
		}
	})

	awaitAvailable(t, open(t, pool, defaultTimeout))
}
