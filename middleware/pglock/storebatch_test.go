package pglock_test

import (
	"crypto/sha256"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/records"
)

var testClaim = records.Claim{Fence: 7, Keep: time.Hour}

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
