package pglock_test

import (
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/metrics"
	"github.com/reqlock/reqlock/middleware/pglock"
)

// neverPoll makes a waiter depend on its notification.
var neverPoll = pglock.WithBackoff(time.Hour, time.Hour)

// startWaiter acquires and releases a key in the background.
func startWaiter(t *testing.T, l lock.Locker, key string) <-chan error {
	result := make(chan error, 1)
	go func() {
		lease, err := l.Acquire(t.Context(), key, lock.Options{Wait: patience})
		if err == nil {
			err = lease.Release(t.Context())
		}
		result <- err
	}()
	return result
}

func TestReleaseWakesAnotherProcessAlsoAfterAReconnect(t *testing.T) {
	t.Parallel()

	pool := migrated(t, pgtest.Database(t))
	holder, waiter := open(t, pool), open(t, pool, neverPoll)
	for _, disconnect := range []bool{false, true, false} {
		lease := hold(t, holder, "key")
		result := startWaiter(t, waiter, "key")
		awaitCount(t, pool, "reqlock_locks WHERE contended", 1)

		if disconnect {
			execSQL(t, pool, "SELECT pg_terminate_backend(pid) FROM "+sessions+" AND query LIKE 'LISTEN%'")
		}
		require.NoError(t, lease.Release(t.Context()))
		require.NoError(t, <-result)
	}
}

// A statement of its own would add a round trip to each hand-off.
func TestGrantEndsTheReservationInTheSameTransaction(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Database(t))
	lease := hold(t, open(t, pool), "key")
	waiter := open(t, pool)

	var granted errgroup.Group
	granted.Go(func() error {
		_, err := waiter.Acquire(t.Context(), "key", lock.Options{TTL: longTTL, Wait: patience})
		return err
	})
	awaitCount(t, pool, "reqlock_locks WHERE key = '' AND fence > 0", 1)

	require.NoError(t, lease.Release(t.Context()))
	require.NoError(t, granted.Wait())
	require.EqualValues(t, 1, count(t, pool, `reqlock_locks AS reservation JOIN reqlock_locks AS held ON held.key = 'key'
		WHERE reservation.key = '' AND reservation.fence = 0
		AND reservation.expires_at = held.acquired_at + interval '1 millisecond'`))
}

func TestWaitersPollThroughPgBouncer(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Bouncer(t, pgtest.Database(t)))
	lease, waiter := hold(t, open(t, pool), "key"), open(t, pool)
	_, err := waiter.Acquire(t.Context(), "key", lock.Options{Wait: 300 * time.Millisecond})
	require.ErrorIs(t, err, lock.ErrBusy)
	result := startWaiter(t, waiter, "key")
	for range 20 {
		require.Zero(t, count(t, pool, "pg_listening_channels()"), "the application's sessions must not listen")
	}
	require.NoError(t, lease.Release(t.Context()))
	require.NoError(t, <-result)
}

func TestPinnedRowBlocksOnlyTheNextHolder(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Database(t))
	l := open(t, pool)
	lease := hold(t, l, "key")
	tx := beginWith(t, pool, "SELECT FROM reqlock_locks FOR KEY SHARE")
	require.NoError(t, lease.Release(t.Context()))
	_, err := l.Acquire(t.Context(), "key", lock.Options{Wait: 50 * time.Millisecond})
	require.ErrorIs(t, err, lock.ErrBusy)

	result := startWaiter(t, l, "key")
	require.NoError(t, tx.Commit(t.Context()))
	require.NoError(t, <-result)
}

func TestEachLeaseOfABatchKeepsItsOwnTTL(t *testing.T) {
	t.Parallel()

	pool := migrated(t, pgtest.Database(t))
	execSQL(t, pool, `
		CREATE TABLE writes (batch bigint, operation text, key text, ttl interval);
		CREATE FUNCTION log_write() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
			INSERT INTO writes SELECT txid_current(), TG_OP, convert_from(NEW.key, 'UTF8'), NEW.expires_at - now()
			WHERE NEW.expires_at IS DISTINCT FROM OLD.expires_at;
			RETURN NULL;
		END $$;
		CREATE TRIGGER log_write AFTER INSERT OR UPDATE ON reqlock_locks FOR EACH ROW EXECUTE FUNCTION log_write()`)

	l := open(t, pool)
	hold(t, l, longTTL.String()) // a login on a busy machine must not use up a short TTL

	// Each key names its TTL. The TTLs are close to each other, so that the renewals share batches.
	var acquires errgroup.Group
	for i := range 20 {
		ttl := 3*time.Second + time.Duration(i)*time.Millisecond
		acquires.Go(func() error {
			_, err := l.Acquire(t.Context(), ttl.String(), lock.Options{TTL: ttl})
			return err
		})
	}
	require.NoError(t, acquires.Wait())

	awaitCount(t, pool, "(SELECT FROM writes WHERE operation = 'UPDATE' GROUP BY batch HAVING count(*) > 1 LIMIT 1) shared", 1)
	require.Zero(t, count(t, pool, "writes WHERE ttl <> key::interval"))
}

func TestEachExpiredLeaseIsCountedOnce(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Database(t))
	dead := open(t, pool)
	hold(t, dead, "taken over")
	hold(t, dead, "swept")
	require.NoError(t, hold(t, dead, "released").Release(t.Context()))
	require.NoError(t, dead.Close())
	execSQL(t, pool, "UPDATE reqlock_locks SET expires_at = now()")

	var events guardtest.Events
	m, registry := metrics.New(), prometheus.NewRegistry()
	registry.MustRegister(m)
	observer := pglock.WithObserver(m.Observer(events.Observe))
	l, peer := open(t, pool, observer), open(t, pool, observer)
	hold(t, l, "taken over")
	hold(t, l, "released")
	require.Eventually(t, func() bool { return len(guardtest.Of[lock.Expired](&events)) >= 2 }, patience, 10*time.Millisecond)
	hold(t, peer, "swept")
	require.ElementsMatch(t, []lock.Expired{{Name: "taken over"}, {Name: "swept"}}, guardtest.Of[lock.Expired](&events))

	families, err := registry.Gather()
	require.NoError(t, err)
	counters := make(map[string]float64)
	for _, family := range families {
		counters[family.GetName()] = family.GetMetric()[0].GetCounter().GetValue()
	}
	require.EqualValues(t, 2, counters["reqlock_leases_expired_total"])
}

func TestSweepDeletesOnlyFreeRowsWithOldFences(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Database(t))
	old, ahead := time.Now().Add(-time.Hour).UnixMicro(), time.Now().Add(time.Hour).UnixMicro()
	const insert = `INSERT INTO reqlock_locks (id, key, token, fence, acquired_at, expires_at)
		SELECT sha256(key), key, $2::text, $3::bigint, now(), now() + interval '1h'
		FROM generate_series(1, $4::int) n, convert_to($1::text || n, 'UTF8') key`
	execSQL(t, pool, insert, "held", "token", old, 1)
	execSQL(t, pool, insert, "ahead", nil, ahead, 1) // as after the clock was set back
	execSQL(t, pool, insert, "old", nil, old, 5500)

	l := open(t, pool)
	awaitCount(t, pool, "reqlock_locks", 2)
	require.Greater(t, hold(t, l, "old1").Fence(), uint64(old))
	require.EqualValues(t, ahead+1, hold(t, l, "ahead1").Fence())
	_, err := l.Acquire(t.Context(), "held1", lock.Options{})
	require.ErrorIs(t, err, lock.ErrBusy)
}
