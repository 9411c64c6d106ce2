package pglock

import (
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"
)

// SQLSTATE codes.
const (
	undefinedTable        = "42P01"
	insufficientPrivilege = "42501"
	readOnlyTransaction   = "25006"
	duplicateStatement    = "42P05"
	undefinedStatement    = "26000"
	lockNotAvailable      = "55P03"
	raiseException        = "P0001"
)

var (
	errNilPool = errors.New("pglock: the pool is nil")
	errClosed  = errors.New("Close was called")
)

// sqlState returns "" unless err comes from the server.
func sqlState(err error) string {
	if pgErr, ok := errors.AsType[*pgconn.PgError](err); ok {
		return pgErr.Code
	}
	return ""
}

func isLockTimeout(err error) bool { return sqlState(err) == lockNotAvailable }

// explain adds the remedy to an error that a wrong set-up causes.
func explain(err error) error {
	switch sqlState(err) {
	case undefinedTable:
		return fmt.Errorf("%w; run pglock.Migrate with the same schema", err)
	case readOnlyTransaction:
		return fmt.Errorf("%w; connect to the primary", err)
	case duplicateStatement, undefinedStatement:
		return fmt.Errorf("%w; behind PgBouncer, add default_query_exec_mode=exec to the URL", err)
	}
	return err
}
