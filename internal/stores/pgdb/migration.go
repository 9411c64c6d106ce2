package pgdb

import (
	"context"
	"fmt"
	"io/fs"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

// migrationLock is the ID of the advisory lock that serializes all migrations: "reqlock" in ASCII.
const migrationLock int64 = 0x7265716c6f636b

// A Migration creates or upgrades the tables of one package.
type Migration struct {
	Package  string // name of that package, for errors
	Files    fs.FS  // SQL files
	Prefix   string // start of the files' names in the table reqlock_migrations
	Schema   string // schema of the tables, or "" for the connection's search_path
	CheckSQL string // statement that fails unless all files have been applied
}

// Apply applies the new files in one transaction. If the role lacks a right for that, Apply
// accepts tables that are up to date.
func (m Migration) Apply(ctx context.Context, pool *pgxpool.Pool) error {
	// A stricter isolation level would hide the work of the previous holder of the lock.
	err := pgx.BeginTxFunc(ctx, pool, pgx.TxOptions{IsoLevel: pgx.ReadCommitted}, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "SELECT pg_advisory_xact_lock($1)", migrationLock); err != nil {
			return err
		}
		if err := useSchema(ctx, tx, m.Schema); err != nil {
			return err
		}
		return m.applyFiles(ctx, tx)
	})

	if SQLState(err) == InsufficientPrivilege {
		_, unusable := pool.Exec(ctx, m.CheckSQL)
		if unusable == nil {
			return nil
		}
		err = fmt.Errorf("%w, and the tables are not ready (%v): migrate as a role with CREATE, and grant this role the use of the tables", err, unusable)
	}
	if err != nil {
		return fmt.Errorf("%s: migrate: %w", m.Package, Explain(m.Package, err))
	}
	return nil
}

func useSchema(ctx context.Context, tx pgx.Tx, schema string) error {
	if schema == "" {
		return nil
	}
	quoted := pgx.Identifier{schema}.Sanitize()
	if err := createIfMissing(ctx, tx, "CREATE SCHEMA "+quoted, "SELECT FROM pg_namespace WHERE nspname = $1", schema); err != nil {
		return err
	}
	_, err := tx.Exec(ctx, "SET LOCAL search_path = "+quoted)
	return err
}

// createIfMissing runs create if the query finds no row. Unlike CREATE IF NOT EXISTS,
// it needs no rights when the object exists.
func createIfMissing(ctx context.Context, tx pgx.Tx, create, query, name string) error {
	found, err := tx.Exec(ctx, query, name)
	if err == nil && found.RowsAffected() == 0 {
		_, err = tx.Exec(ctx, create)
	}
	return err
}

// applyFiles applies the files that the table reqlock_migrations does not list yet, in
// the order of their names.
func (m Migration) applyFiles(ctx context.Context, tx pgx.Tx) error {
	err := createIfMissing(ctx, tx,
		"CREATE TABLE reqlock_migrations (name text PRIMARY KEY, applied_at timestamptz NOT NULL DEFAULT now())",
		"SELECT FROM pg_class WHERE relname = $1 AND pg_table_is_visible(oid)", "reqlock_migrations")
	if err != nil {
		return err
	}

	rows, _ := tx.Query(ctx, "SELECT name FROM reqlock_migrations") // CollectRows returns the error
	applied, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return err
	}

	names, err := fs.Glob(m.Files, "*.sql")
	if err != nil {
		return err
	}
	for _, name := range names {
		if slices.Contains(applied, m.Prefix+name) {
			continue
		}
		if err := m.applyFile(ctx, tx, name); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

func (m Migration) applyFile(ctx context.Context, tx pgx.Tx, name string) error {
	sql, err := fs.ReadFile(m.Files, name)
	if err != nil {
		return err
	}
	if _, err := tx.Exec(ctx, string(sql)); err != nil {
		return err
	}
	_, err = tx.Exec(ctx, "INSERT INTO reqlock_migrations (name) VALUES ($1)", m.Prefix+name)
	return err
}
