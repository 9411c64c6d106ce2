package once_test

import (
	"context"
	"errors"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/pglock"
)

func TestSave(t *testing.T) {
	t.Parallel()
	db := pgtest.Database(t)
	var seen guardtest.Events
	pool, r := pgtest.Pool(t, db), newRunner(t, openPostgres(t, db), once.WithTransactions(), once.WithObserver(seen.Observe))
	errRollBack := errors.New("roll back")
	// save calls Save in a transaction that commits if end is nil.
	save := func(ctx context.Context, v any, end error) error {
		return pgx.BeginFunc(context.WithoutCancel(ctx), pool, func(tx pgx.Tx) error {
			return errors.Join(once.Save(context.WithoutCancel(ctx), pglock.Tx(tx), v), end)
		})
	}
	for id, c := range map[string]struct {
		saved, returned string
		end, returnErr  error
		wantErr, next   string
	}{
		"commit":                       {"saved", "saved", nil, nil, "", "saved"},
		"error after the commit":       {"saved", "", nil, errors.New("late"), "late", "saved"},
		"other result after a commit":  {"saved", "other", nil, nil, "", "saved"},
		"rollback":                     {"saved", "", errRollBack, errRollBack, "roll back", "new"},
		"ignored rollback":             {"saved", "saved", errRollBack, nil, "has not committed", "new"},
		"other result after rollbacks": {"saved", "declined", errRollBack, nil, "", "declined"},
	} {
		_, _, err := once.Do(t.Context(), r, id, func(ctx context.Context) (string, error) {
			require.ErrorIs(t, save(ctx, c.saved, c.end), c.end, id)
			return c.returned, c.returnErr
		})
		if c.wantErr == "" {
			require.NoError(t, err, id)
		} else {
			require.ErrorContains(t, err, c.wantErr, id)
		}
		if c.next != "new" {
			require.Empty(t, seen.Problems(), id)
		}
		requireResult(t, r, id, c.next)
		seen = guardtest.Events{}
	}

	t.Run("fails after a takeover", func(t *testing.T) {
		_, _, err := once.Do(t.Context(), r, "stale", func(ctx context.Context) (string, error) {
			lease, _ := lock.From(ctx)
			require.NoError(t, lease.Release(ctx))
			requireResult(t, r, "stale", "new")
			return "stale", save(ctx, "stale", nil)
		})
		require.ErrorIs(t, err, lock.ErrLost)
		require.Equal(t, "once/not_saved", seen.Problems())
	})
	t.Run("rolls back if Do could not return the value", func(t *testing.T) {
		_, _, err := once.Do(t.Context(), r, "type", func(ctx context.Context) (string, error) {
			tx, err := pool.Begin(ctx)
			require.NoError(t, err)
			require.ErrorContains(t, once.Save(ctx, pglock.Tx(tx), 1), "decode the result")
			return "", tx.Commit(ctx)
		})
		require.ErrorIs(t, err, pgx.ErrTxClosed)
		require.ErrorContains(t, save(t.Context(), "", nil), "not from Do")
	})
}
