// Package pgdb has what pglock and pglog share: the migration, the settings of a transaction, and
// the remedies for errors. It imports pgx, so only those packages may import it.
package pgdb

import (
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"
)

// Settings for one transaction. Session settings would not work behind PgBouncer.
const (
	// ByIndex keeps PostgreSQL from caching a sequential scan while a table is almost
	// empty, and from planning a prepared statement again for each call.
	ByIndex = `set_config('enable_seqscan', 'off', true), set_config('plan_cache_mode', 'force_generic_plan', true)`

	// Durable makes the commit survive a crash, even if the application's commits do not.
	Durable = `set_config('synchronous_commit', replace(current_setting('synchronous_commit'), 'off', 'on'), true)`
)

// SQLSTATE codes.
const (
	UndefinedTable        = "42P01"
	InsufficientPrivilege = "42501"
	ReadOnlyTransaction   = "25006"
	duplicateStatement    = "42P05"
	undefinedStatement    = "26000"
)

// SQLState returns "" unless err comes from the server.
func SQLState(err error) string {
	if pgErr, ok := errors.AsType[*pgconn.PgError](err); ok {
		return pgErr.Code
	}
	return ""
}

// Explain adds the remedy to an error that a wrong set-up of the package pkg causes. err can be nil.
func Explain(pkg string, err error) error {
	switch SQLState(err) {
	case UndefinedTable:
		return fmt.Errorf("%w; run %s.Migrate with the same schema", err, pkg)
	case ReadOnlyTransaction:
		return fmt.Errorf("%w; connect to the primary", err)
	case duplicateStatement, undefinedStatement:
		return fmt.Errorf("%w; behind PgBouncer, add default_query_exec_mode=exec to the URL", err)
	}
	return err
}
