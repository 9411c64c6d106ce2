package pglock_test

import (
	"crypto/sha256"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/recordstest"
)

var testRecord = records.ID{Key: "key", Name: "name"}

func openStore(t testing.TB, pool *pgxpool.Pool, opts ...pglock.Option) *pglock.Store {
	t.Helper()
	store, err := pglock.NewStore(pool, append([]pglock.Option{quiet, longTimeout}, opts...)...)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, store.Close()) })
	return store
}

func TestStoreConformance(t *testing.T) {
	t.Parallel()

	db := pgtest.Database(t)
	schema := pglock.WithSchema(`My "100%" schema`)
	migrated(t, db, schema)
	run := func(t *testing.T, url string) {
		t.Parallel()
		store := openStore(t, pgtest.Pool(t, url), schema)
		recordstest.Run(t, func(*testing.T) records.Store { return store })
	}

	t.Run("direct", func(t *testing.T) { run(t, db+"&default_transaction_isolation=serializable") })
	t.Run("simple protocol", func(t *testing.T) { run(t, db+"&default_query_exec_mode=simple_protocol") })
	t.Run("pgbouncer", func(t *testing.T) { run(t, pgtest.Bouncer(t, db)) })
}

func TestStoreExplainsWrongSetup(t *testing.T) {
	t.Parallel()
	_, err := pglock.NewStore(nil)
	require.ErrorContains(t, err, "the pool is nil")
	_, err = openStore(t, pgtest.Pool(t, pgtest.Database(t))).Get(t.Context(), testRecord)
	require.ErrorIs(t, err, lock.ErrUnavailable)
	require.ErrorContains(t, err, "Migrate")
}

func TestStoreDropsClaimAfterOutage(t *testing.T) {
	t.Parallel()
	db := pgtest.Database(t)
	direct := migrated(t, db)
	pool, proxy := proxied(t, db)
	store, peer := openStore(t, pool, defaultTimeout), openStore(t, direct)
	claim := records.Claim{Fence: 7, Keep: time.Hour}
	_, err := peer.Claim(t.Context(), testRecord, claim)
	require.NoError(t, err)

	proxy.BlackHole(true)
	require.ErrorIs(t, store.Drop(t.Context(), testRecord, 7), lock.ErrUnavailable)
	proxy.BlackHole(false)
	proxy.CutAll()
	awaitCount(t, direct, "reqlock_records WHERE state = 'claimed'", 0)

	_, err = peer.Claim(t.Context(), testRecord, claim)
	require.ErrorContains(t, err, "dropped", "a delayed claim must not come back")
}

// Most of the calls never get a connection. They must still report the outage.
func TestStoreOutageIsNotContention(t *testing.T) {
	t.Parallel()

	pool, proxy := proxied(t, pgtest.Database(t))
	proxy.BlackHole(true)
	defer proxy.BlackHole(false)
	store := openStore(t, pool, defaultTimeout)

	errs := make(chan error, 2000)
	for range cap(errs) {
		go func() {
			_, err := store.Get(t.Context(), testRecord)
			errs <- err
		}()
	}
	for range cap(errs) {
		require.ErrorIs(t, <-errs, lock.ErrUnavailable)
	}
}

func TestStoreDeletesExpiredRecordsInBatches(t *testing.T) {
	t.Parallel()

	pool := migrated(t, pgtest.Database(t))
	execSQL(t, pool, `
		INSERT INTO reqlock_records SELECT int4send(i), 'written', 1, '', now() FROM generate_series(1, 2500) i;
		INSERT INTO reqlock_records VALUES ('live', 'written', 1, '', now() + interval '1 hour');
		CREATE TABLE batches (size bigint);
		CREATE FUNCTION log_batch() RETURNS trigger LANGUAGE plpgsql
			AS 'BEGIN INSERT INTO batches SELECT count(*) FROM deleted; RETURN NULL; END';
		CREATE TRIGGER log_batch AFTER DELETE ON reqlock_records REFERENCING OLD TABLE AS deleted
			EXECUTE FUNCTION log_batch()`)

	openStore(t, pool)
	awaitCount(t, pool, "reqlock_records", 1)
	require.Equal(t, 1, count(t, pool, "reqlock_records WHERE id = 'live'"))
	require.Equal(t, 2, count(t, pool, "batches WHERE size = 1000"))
}

var testClaim = records.Claim{Fence: 7, Keep: time.Hour}

// If all analyzed rows had expired, the index on expires_at looks cheaper than the primary key.
func TestReadOfShortLivedRecordsUsesThePrimaryKey(t *testing.T) {
	t.Parallel()
	const insert = `INSERT INTO reqlock_records
		SELECT sha256(($1::text || n)::bytea), 'written', 1, '', now() + $1::interval FROM generate_series(1, 2000) n`
	pool := migrated(t, pgtest.Database(t))
	execSQL(t, pool, "ALTER TABLE reqlock_records SET (autovacuum_enabled = false)")
	execSQL(t, pool, insert, "-1 min")
	execSQL(t, pool, "ANALYZE reqlock_records")
	execSQL(t, pool, insert, "1 min")

	store := openStore(t, pool)
	_, err := store.Get(t.Context(), testRecord)
	require.NoError(t, err)
	require.NoError(t, store.Close()) // A session reports its statistics when it ends.

	awaitCount(t, pool, "pg_stat_user_indexes WHERE indexrelname = 'reqlock_records_pkey' AND idx_scan > 0", 1)
}

// forRecords calls f concurrently for n different records.
func forRecords(n int, f func(records.ID)) {
	var calls sync.WaitGroup
	for i := range n {
		calls.Go(func() { f(records.ID{Key: strconv.Itoa(i), Name: "name"}) })
	}
	calls.Wait()
}

// requireRoundTrips writes n records concurrently, and then reads them concurrently.
func requireRoundTrips(t *testing.T, store *pglock.Store, n int, padding string) {
	forRecords(n, func(id records.ID) {
		written, err := store.Write(t.Context(), id, 7, id.Key+padding, time.Hour)
		assert.True(t, written, err)
	})
	forRecords(n, func(id records.ID) {
		found, err := store.Get(t.Context(), id)
		assert.True(t, found != nil && found.Data == id.Key+padding, err)
	})
}

func TestStoreCallsShareCommits(t *testing.T) {
	t.Parallel()
	url := pgtest.Database(t)
	admin := migrated(t, url)
	pool, connects := countingPool(t, url)
	requireRoundTrips(t, openStore(t, pool, pglock.WithStoreConns(2)), 1000, "")
	require.Less(t, count(t, admin, "(SELECT DISTINCT xmin::text FROM reqlock_records) commits"), 500)
	require.LessOrEqual(t, connects.Load(), int64(2))
}

func TestLargeRecordsAreSplitAcrossBatches(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Database(t))
	requireRoundTrips(t, openStore(t, pool), 12, strings.Repeat("x", 1<<20))
	require.Equal(t, 12, count(t, pool, "(SELECT DISTINCT xmin::text FROM reqlock_records) commits"))
}

func TestLockedRecordsDoNotFailTheirBatch(t *testing.T) {
	t.Parallel()

	pool := migrated(t, pgtest.Database(t))
	store := openStore(t, pool)
	_, err := store.Claim(t.Context(), records.ID{Key: "20", Name: "name"}, testClaim)
	require.NoError(t, err)
	beginWith(t, pool, fmt.Sprintf(`UPDATE reqlock_records SET state = 'written';
		INSERT INTO reqlock_records VALUES ('\x%x', 'dropped', 1, '', now())`, sha256.Sum256([]byte("name:30"))))

	forRecords(50, func(id records.ID) {
		written, err := store.Write(t.Context(), id, 7, "result", time.Hour)
		if id.Key == "20" || id.Key == "30" {
			assert.ErrorIs(t, err, lock.ErrBusy)
		} else {
			assert.True(t, written, err)
		}
	})
}

// gateClaims makes each claim wait for advisory lock 1.
const gateClaims = `
CREATE FUNCTION on_claim() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NEW; END';
CREATE TRIGGER on_claim BEFORE INSERT ON reqlock_records FOR EACH ROW WHEN (NEW.state = 'claimed') EXECUTE FUNCTION on_claim()`

func TestResultsOvertakeWaitingClaims(t *testing.T) {
	t.Parallel()

	pool := migrated(t, pgtest.Database(t))
	execSQL(t, pool, gateClaims)
	gate := beginWith(t, pool, "SELECT pg_advisory_xact_lock(1)")
	store := openStore(t, pool)

	var crowd sync.WaitGroup
	defer crowd.Wait()
	crowd.Go(func() {
		forRecords(2000, func(id records.ID) {
			_, err := store.Claim(t.Context(), id, testClaim)
			assert.NoError(t, err)
		})
	})
	awaitCount(t, pool, "(SELECT FROM "+sessions+" AND wait_event = 'advisory' LIMIT 3) blocked", 3)

	written, err := store.Write(t.Context(), testRecord, 7, "result", time.Hour)
	require.True(t, written, err)
	require.NoError(t, gate.Rollback(t.Context()))
}

func TestLockedTableIsAnOutage(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Database(t)+"&default_query_exec_mode=exec")
	tx := beginWith(t, pool, "LOCK TABLE reqlock_records IN SHARE MODE")
	store := openStore(t, pool, defaultTimeout)
	_, err := store.Claim(t.Context(), testRecord, testClaim)
	require.ErrorIs(t, err, lock.ErrUnavailable)
	require.ErrorContains(t, store.Drop(t.Context(), testRecord, 7), "the preceding claim failed", "Drop must not wait again")
	require.NoError(t, tx.Rollback(t.Context()))
	awaitCount(t, pool, "reqlock_records WHERE state = 'dropped'", 1)
}
