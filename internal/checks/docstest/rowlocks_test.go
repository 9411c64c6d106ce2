package docstest_test

import (
	"context"
	"database/sql"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// This file runs the advice to load a row with FOR UPDATE, from docs/guides/database.md.

func TestNextHolderKeepsTheChangeOfALateCommit(t *testing.T) {
	db := databaseWithRow(t, "orders", "status text DEFAULT 'new', fence bigint NOT NULL DEFAULT 0")
	server := redistest.Start(t)
	appendStatus := func(ctx context.Context, tx *sql.Tx, step string) error {
		status, err := loadStatus(ctx, tx, "1")
		if err != nil {
			return err
		}
		written, err := setStatus(ctx, tx, "1", status+", "+step)
		assert.True(t, written, "both holders pass the fence")
		return err
	}

	// The older holder saves, and loses its lock before its COMMIT arrives.
	lease, err := openRedsync(t, server.Addr()).Acquire(t.Context(), "order:1", lock.Options{})
	require.NoError(t, err)
	defer lease.Release(t.Context())
	older, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	require.NoError(t, appendStatus(lease.Context(), older, "paid"))
	require.NoError(t, server.Client().Del(t.Context(), "reqlock:mutex:order:1").Err())

	next, err := openRedsync(t, server.Addr()).Acquire(t.Context(), "order:1", lock.Options{})
	require.NoError(t, err)
	defer next.Release(t.Context())
	newer, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	saved := make(chan error, 1)
	go func() { saved <- appendStatus(next.Context(), newer, "shipped") }()
	awaitRowWaiter(t, db)

	require.NoError(t, older.Commit())
	require.NoError(t, <-saved)
	require.NoError(t, newer.Commit())

	var status string
	require.NoError(t, db.QueryRowContext(t.Context(), "SELECT status FROM orders").Scan(&status))
	assert.Equal(t, "new, paid, shipped", status)
}

const countRowWaiters = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"

// awaitRowWaiter waits until one connection waits for a row lock.
func awaitRowWaiter(t *testing.T, db *sql.DB) {
	require.Eventually(t, func() bool {
		var waiting int
		err := db.QueryRowContext(t.Context(), countRowWaiters).Scan(&waiting)
		return err == nil && waiting == 1
	}, testkit.LongTimeout, 10*time.Millisecond)
}

// openRedsync returns the Locker of one process. The Locker is closed when the test ends.
func openRedsync(t *testing.T, addr string) lock.Locker {
	rdb := redis.NewClient(&redis.Options{Addr: addr})
	t.Cleanup(func() { _ = rdb.Close() })

	locks, err := redsynclock.New(rdb)
	require.NoError(t, err)
	t.Cleanup(func() { _ = locks.Close() })
	return locks
}
