package pglock

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"reflect"

	"github.com/jackc/pgx/v5"

	"github.com/reqlock/reqlock/middleware/records"
)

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
	if isNil(tx) {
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
//	pglock.ORMTx(tx)                    // sqlx
//	pglock.ORMTx(tx.Statement.ConnPool) // GORM
//
// tx must also have the method Rollback() error. If tx is not a transaction, for example
// outside GORM's Transaction method, Save fails.
func ORMTx(tx SQLQuerier) records.Tx {
	open, ok := tx.(interface{ Rollback() error })
	if !ok || isNil(tx) {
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
	if sqlState(err) != raiseException && !errors.Is(err, pgx.ErrTxClosed) { // the server has not run abortSQL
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

func isNil(value any) bool {
	v := reflect.ValueOf(value)
	return !v.IsValid() || v.Kind() == reflect.Pointer && v.IsNil()
}
