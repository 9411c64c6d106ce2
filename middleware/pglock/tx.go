package pglock

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/request/ginctx"
	"github.com/reqlock/reqlock/internal/stores/pgdb"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
)

// These statements run in the application's transaction, at any isolation level. %s is the schema.
const (
	// FOR KEY SHARE conflicts with the FOR UPDATE of a takeover, but not with a renewal.
	// If the process stops before its commit, the idle timeout frees the row. The fence is 0
	// if there is no row.
	pinLeaseSQL = `
SELECT coalesce((SELECT fence FROM %s.reqlock_locks WHERE id = $1 FOR KEY SHARE), 0),
	set_config('idle_in_transaction_session_timeout',
		coalesce(nullif(current_setting('idle_in_transaction_session_timeout'), '0'), '10s'), true),
	set_config('reqlock.pinned', 'on', true)`

	// A plain UPDATE would take predicate locks, so that unrelated serializable
	// transactions would abort each other. The INSERT takes effect only if the claim is
	// gone, which counts as a failure.
	//
	// reqlock.pinned is still set only if this statement shares a transaction with pinLeaseSQL.
	saveRecordSQL = `
WITH tx AS (
	SELECT WHERE current_setting('reqlock.pinned', true) = 'on'
), saved AS (
	INSERT INTO %s.reqlock_records AS r (id, state, fence, data, expires_at)
	SELECT $1::bytea, 'dropped', $2::bigint, '', now() FROM tx
	ON CONFLICT (id) DO UPDATE SET
		state = 'written', data = $3, expires_at = statement_timestamp() + $4::bigint * interval '1 microsecond'
	WHERE r.state = 'claimed' AND r.fence = $2
	RETURNING state
)
SELECT EXISTS (TABLE tx), EXISTS (SELECT FROM saved WHERE state = 'written')`
)

var (
	errClaimLost     = fmt.Errorf("pglock: %w: a retry has taken over, or the response is already saved", lock.ErrLost)
	errRowDeleted    = fmt.Errorf("pglock: %w: the row of the lock was deleted", lock.ErrLost)
	errNoTransaction = errors.New("pglock: there is no open transaction")
)

// A transaction implements [records.Tx] for every driver.
type transaction struct {
	queryRow func(ctx context.Context, query string, args ...any) pgx.Row
	rollback func(context.Context) error
}

func (tx transaction) Rollback(ctx context.Context) error { return tx.rollback(ctx) }

func (tx transaction) Write(ctx context.Context, store records.Store, w records.TxWrite) error {
	s, ok := store.(*Store)
	if !ok {
		return fmt.Errorf("pglock: the Recorder's store is a %T; it must come from pglock.NewStore", store)
	}
	schema, err := s.table.schema.get(ctx, tx)
	if err != nil {
		return err
	}

	if err := tx.pinLease(ctx, schema, w); err != nil {
		return err
	}
	if w.ID.Name == "" {
		return nil // the request has no record
	}

	var open, saved bool
	err = tx.queryRow(ctx, fmt.Sprintf(saveRecordSQL, schema), recordID(w.ID), int64(w.Fence), []byte(w.Data), w.Keep.Microseconds()).Scan(&open, &saved)
	switch {
	case err != nil:
		return fmt.Errorf("pglock: write the record: %w", explain(err))
	case !open:
		return errNoTransaction
	case !saved:
		return errClaimLost
	}
	return nil
}

// pinLease checks that the key has had no later holder, and prevents one until tx ends.
func (tx transaction) pinLease(ctx context.Context, schema string, w records.TxWrite) error {
	var latestFence uint64
	err := tx.queryRow(ctx, fmt.Sprintf(pinLeaseSQL, schema), lockID(w.ID.Key)).Scan(&latestFence, new(string), new(string))
	switch {
	case err != nil:
		return fmt.Errorf("pglock: check the lock: %w", explain(err))
	case latestFence > w.Fence:
		return fmt.Errorf("pglock: %w", lock.ErrStolen)
	case latestFence == 0:
		return checkLockElsewhere(ctx, w)
	}
	return nil
}

// grantedBy is the context key under which a lease's context has the *backend that granted it.
type grantedBy struct{ key string }

// checkLockElsewhere checks the lease in the Locker's own database. It is called if the transaction
// finds no row for the key. That is normal for another kind of Locker, and for a Locker in another
// database. Otherwise the row was deleted.
func checkLockElsewhere(ctx context.Context, w records.TxWrite) error {
	b, ok := ginctx.Value(ctx, grantedBy{w.ID.Key}).(*backend)
	if !ok {
		return nil
	}
	row, err := b.read(ctx, w.ID.Key)
	switch {
	case err != nil:
		return storeError(ctx, err)
	case row.Token == "":
		return errRowDeleted
	case row.Fence > w.Fence:
		return fmt.Errorf("pglock: %w", lock.ErrStolen)
	}
	return nil
}

// Tx adapts a pgx transaction for replay.Save. The transaction must be in the database
// of the [Store], and must begin and end inside the guard. If tx is a savepoint, a failed
// Save also makes the outer transaction fail.
//
// Commit with a context from [context.WithoutCancel]. If a COMMIT is cancelled while it waits
// for a synchronous standby, retries get the saved response, although a failover can still
// lose the transaction.
//
// From Save until the end of the transaction, a [Locker] grants the key to nobody else.
// If idle_in_transaction_session_timeout is not set, Save therefore sets it to ten
// seconds for the rest of the transaction.
func Tx(tx pgx.Tx) records.Tx {
	if base.IsNil(tx) {
		return notATransaction{tx}
	}
	return transaction{tx.QueryRow, func(ctx context.Context) error { return abort(ctx, tx) }}
}

// SQLTx is like [Tx] for a transaction of database/sql. Its commit uses the context of BeginTx,
// so pass a context from [context.WithoutCancel] to BeginTx.
func SQLTx(tx *sql.Tx) records.Tx { return ORMTx(tx) }

// An SQLQuerier runs queries through database/sql. See [ORMTx].
type SQLQuerier interface {
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
}

// ORMTx is like [SQLTx] for a library that wraps a transaction of database/sql:
//
//	pglock.ORMTx(sqlxTx)
//	pglock.ORMTx(gormTx.Statement.ConnPool)
//
// tx must also have the method Rollback() error. If tx is not a transaction, for example
// outside GORM's Transaction method, Save fails.
func ORMTx(tx SQLQuerier) records.Tx {
	open, ok := tx.(interface{ Rollback() error })
	if !ok || base.IsNil(tx) {
		return notATransaction{tx}
	}
	return transaction{
		queryRow: func(ctx context.Context, query string, args ...any) pgx.Row {
			rows, err := tx.QueryContext(ctx, query, args...)
			return sqlRow{rows, err}
		},
		rollback: func(context.Context) error { return open.Rollback() },
	}
}

// A sqlRow replaces sql.Row, because GORM's QueryRowContext hides the error of a failed prepare.
type sqlRow struct {
	rows *sql.Rows
	err  error
}

func (r sqlRow) Scan(dest ...any) error {
	if r.err != nil {
		return r.err
	}
	defer r.rows.Close()
	if !r.rows.Next() {
		return cmp.Or(r.rows.Err(), sql.ErrNoRows)
	}
	if err := r.rows.Scan(dest...); err != nil {
		return err
	}
	return r.rows.Close()
}

// abortSQL replaces the whole transaction with a failed one that has no savepoints. After a plain
// ROLLBACK, later statements would commit one by one, and COMMIT would report success.
const abortSQL = `ROLLBACK; BEGIN; DO $$BEGIN RAISE 'reqlock: Save has failed, so the transaction must not commit'; END$$`

// abort ends tx. tx can be a savepoint, and then tx.Rollback alone would
// leave an outer transaction free to commit.
func abort(ctx context.Context, tx pgx.Tx) error {
	_, err := tx.Exec(ctx, abortSQL)
	if pgdb.SQLState(err) != raiseException && !errors.Is(err, pgx.ErrTxClosed) { // the server has not run abortSQL
		_ = tx.Conn().Close(ctx) // the socket is closed even after an error
	}
	return tx.Rollback(ctx)
}

// notATransaction is the adapter for a value that Save must refuse.
type notATransaction struct{ value any }

func (n notATransaction) Rollback(context.Context) error { return nil }

func (n notATransaction) Write(context.Context, records.Store, records.TxWrite) error {
	return fmt.Errorf("%w: the value of type %T is nil or has no Rollback method", errNoTransaction, n.value)
}
