package pglock_test

import (
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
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
	db := pgtest.Database(t)
	schema := pglock.WithSchema(`My "100%" schema`)
	migrated(t, db, schema)
	run := func(t *testing.T, url string) {
		store := openStore(t, pgtest.Pool(t, url), schema)
		recordstest.Run(t, func(*testing.T) records.Store { return store })
	}
	t.Run("direct", func(t *testing.T) { run(t, db+"&default_transaction_isolation=serializable") })
	t.Run("simple protocol", func(t *testing.T) { run(t, db+"&default_query_exec_mode=simple_protocol") })
	t.Run("pgbouncer", func(t *testing.T) { run(t, pgtest.Bouncer(t, db)) })
}

func TestStoreExplainsWrongSetup(t *testing.T) {
	_, err := pglock.NewStore(nil)
	require.ErrorContains(t, err, "the pool is nil")
	_, err = openStore(t, pgtest.Pool(t, pgtest.Database(t))).Get(t.Context(), testRecord)
	require.ErrorIs(t, err, lock.ErrUnavailable)
	require.ErrorContains(t, err, "Migrate")
}

func TestStoreDropsClaimAfterOutage(t *testing.T) {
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
