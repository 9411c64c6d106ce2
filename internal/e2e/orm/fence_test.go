package orm_test

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"gorm.io/gorm"

	"github.com/reqlock/reqlock/internal/testkit"
)

const olderFence, laterFence = 1, 2

func TestFenceRejectsTheOlderHolder(t *testing.T) {
	db := openDatabase(t)
	require.NoError(t, saveStatus(t.Context(), db, 1, "paid", laterFence))
	require.NoError(t, saveStatus(t.Context(), db, 1, "cancelled", laterFence), "a holder can write twice")

	assert.ErrorIs(t, saveStatus(t.Context(), db, 1, "shipped", olderFence), errLaterHolder)
	assert.Equal(t, "cancelled", orderStatus(t, db))
}

func TestOlderHolderWaitsForTheLaterHoldersCommit(t *testing.T) {
	db := openDatabase(t)
	later := db.Begin()
	defer later.Rollback()
	require.NoError(t, saveStatus(t.Context(), later, 1, "cancelled", laterFence))

	var older sync.WaitGroup
	older.Go(func() { assert.ErrorIs(t, saveStatus(t.Context(), db, 1, "shipped", olderFence), errLaterHolder) })
	awaitRowWaiter(t, db)
	require.NoError(t, later.Commit().Error)
	older.Wait()

	assert.Equal(t, "cancelled", orderStatus(t, db))
}

// If this test fails, GORM has changed, and the page's warning about Save is outdated.
func TestSaveOverwritesARowThatItsWhereDoesNotMatch(t *testing.T) {
	db := openDatabase(t)
	require.NoError(t, saveStatus(t.Context(), db, 1, "cancelled", laterFence))

	result := db.Where("fence <= ?", olderFence).Save(&Order{ID: 1, Status: "shipped", Fence: olderFence})

	require.NoError(t, result.Error)
	assert.EqualValues(t, 1, result.RowsAffected)
	assert.Equal(t, "shipped", orderStatus(t, db))
}

// If this test fails, GORM has changed, and the page's warning about this option is outdated.
func TestQueryOptionLocksNoRow(t *testing.T) {
	query := openDatabase(t).ToSQL(func(tx *gorm.DB) *gorm.DB {
		return tx.Set("gorm:query_option", "FOR UPDATE").Take(&Order{}, 1)
	})

	assert.Equal(t, `SELECT * FROM "orders" WHERE "orders"."id" = 1 LIMIT 1`, query)
}

func awaitRowWaiter(t *testing.T, db *gorm.DB) {
	t.Helper()
	const query = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
	waits := func() bool {
		var waiters int
		err := db.Raw(query).Scan(&waiters).Error
		return err == nil && waiters > 0
	}
	require.Eventually(t, waits, testkit.LongTimeout, 5*time.Millisecond)
}
