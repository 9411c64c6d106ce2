package docstest_test

import (
	"context"
	"database/sql"
	"errors"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// This file holds and runs the code of docs/guides/database.md.

func loadStatus(ctx context.Context, tx *sql.Tx, order string) (status string, err error) {
	err = tx.QueryRowContext(ctx, "SELECT status FROM orders WHERE id = $1 FOR UPDATE", order).Scan(&status)
	return status, err
}

func setStatus(ctx context.Context, tx *sql.Tx, order, status string) (written bool, err error) {
	lease, ok := lock.From(ctx)
	if !ok {
		return false, errors.New("the request holds no lock") // It was skipped, or has no guard.
	}
	result, err := tx.ExecContext(ctx,
		"UPDATE orders SET status = $2, fence = $3 WHERE id = $1 AND fence <= $3",
		order, status, lease.Fence())
	if err != nil {
		return false, err
	}
	rows, err := result.RowsAffected()
	return rows == 1, err
}

func save(ctx context.Context, db *sql.DB, document, body string, version int64) (saved bool, err error) {
	result, err := db.ExecContext(ctx,
		"UPDATE documents SET body = $2, version = $3 WHERE id = $1 AND version < $3",
		document, body, version)
	if err != nil {
		return false, err
	}
	rows, err := result.RowsAffected()
	return rows == 1, err
}

func TestFenceRejectsTheOlderHolder(t *testing.T) {
	db := databaseWithRow(t, "orders", "status text, fence bigint NOT NULL DEFAULT 0")
	locks := memlock.New()
	nextHolder := func() context.Context {
		lease, err := locks.Acquire(t.Context(), "order:1", lock.Options{})
		require.NoError(t, err)
		defer lease.Release(t.Context())
		return context.WithoutCancel(lease.Context()) // A paused pod has not seen the cancellation.
	}
	older := nextHolder()
	newer := nextHolder()

	for _, holder := range []context.Context{newer, older, newer} {
		tx, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		written, err := setStatus(holder, tx, "1", "paid")
		require.NoError(t, err)
		require.NoError(t, tx.Commit())
		assert.Equal(t, holder == newer, written)
	}
}

func TestVersionCheckRejectsTheDelayedSave(t *testing.T) {
	const delayed = 2
	db := databaseWithRow(t, "documents", "body text, version bigint NOT NULL DEFAULT 0")
	for _, version := range []int64{1, 3, delayed} {
		saved, err := save(t.Context(), db, "1", "text", version)
		require.NoError(t, err)
		assert.Equal(t, version != delayed, saved)
	}
}

// databaseWithRow returns a database with one table, whose only row has the id 1.
func databaseWithRow(t *testing.T, table, columns string) *sql.DB {
	url := pgtest.Database(t)
	pgtest.Exec(t, url, "CREATE TABLE "+table+" (id text, "+columns+")")
	pgtest.Exec(t, url, "INSERT INTO "+table+" VALUES ('1')")

	db, err := sql.Open("pgx", url)
	require.NoError(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
}
