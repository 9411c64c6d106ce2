package docstest_test

import (
	"context"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// This file holds the code of docs/reference/once.md, and the repair in docs/reference/retries.md.

var _ = []any{repairPayment, onceConsume}

func repairPayment(ctx context.Context, recorder *replay.Recorder, locks lock.Locker, key, operationID string, charged bool, receipt replay.Response) error {
	if charged {
		return recorder.Resolve(ctx, locks, key, operationID, receipt) // retries get this replay.Response
	}
	return recorder.AllowRetry(ctx, locks, key, operationID) // the next retry runs
}

func onceConsume(ctx context.Context, locks lock.Locker, messageID string, sendInvoice func(context.Context) (int, error)) error {
	runner, err := once.New(locks, "invoices", 7*24*time.Hour)
	if err != nil {
		return err
	}
	_, _, err = once.Do(ctx, runner, messageID, sendInvoice)
	return err
}

func onceSchedule(ctx context.Context, locks lock.Locker, runner *once.Runner, period string, writeReport func(context.Context) (int, error)) error {
	return lock.Do(ctx, locks, "job:report", lock.Options{}, func(ctx context.Context) error {
		_, _, err := once.Do(ctx, runner, period, writeReport)
		return err
	})
}

func TestScheduledJobDoesNotOverlapItsNextPeriod(t *testing.T) {
	locks, runs := memlock.New(), 0
	runner, err := once.New(locks, "reports", time.Hour)
	require.NoError(t, err)
	count := func(context.Context) (int, error) { runs++; return runs, nil }

	require.NoError(t, onceSchedule(t.Context(), locks, runner, "March", func(ctx context.Context) (int, error) {
		require.ErrorIs(t, onceSchedule(t.Context(), locks, runner, "April", count), lock.ErrBusy)
		return count(ctx)
	}))

	for _, period := range []string{"March", "April", "April"} {
		require.NoError(t, onceSchedule(t.Context(), locks, runner, period, count))
	}
	require.Equal(t, 2, runs)
}

func onceInTransaction(ctx context.Context, runner *once.Runner, pool *pgxpool.Pool, messageID string) (int64, bool, error) {
	invoice, replayed, err := once.Do(ctx, runner, messageID, func(ctx context.Context) (id int64, err error) {
		tx, err := pool.Begin(ctx)
		if err != nil {
			return 0, err
		}
		defer tx.Rollback(ctx)
		if err := tx.QueryRow(ctx, "INSERT INTO invoices DEFAULT VALUES RETURNING id").Scan(&id); err != nil {
			return 0, err
		}
		if err := once.Save(ctx, pglock.Tx(tx), id); err != nil {
			return 0, err
		}
		return id, tx.Commit(context.WithoutCancel(ctx)) // A cancelled COMMIT skips the synchronous standby.
	})
	return invoice, replayed, err
}

func TestRepeatedMessageInsertsOneInvoice(t *testing.T) {
	url := pgtest.Database(t)
	pgtest.Exec(t, url, "CREATE TABLE invoices (id bigserial)")
	pool := pgtest.Pool(t, url)
	require.NoError(t, pglock.Migrate(t.Context(), pool))
	locks, err := pglock.New(pool)
	require.NoError(t, err)
	defer locks.Close()
	runner, err := once.New(locks, "invoices", time.Hour, once.WithTransactions())
	require.NoError(t, err)

	for _, repeated := range []bool{false, true} {
		invoice, replayed, err := onceInTransaction(t.Context(), runner, pool, "message")
		require.NoError(t, err)
		require.EqualValues(t, 1, invoice)
		require.Equal(t, repeated, replayed)
	}
}
