package pglock

import (
	"context"
	"embed"
	"fmt"
	"io/fs"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

// migrationLock is the ID of the advisory lock that serializes Migrate: "reqlock" in ASCII.
const migrationLock int64 = 0x7265716c6f636b

// checkTablesSQL fails unless all migrations have been applied. %[1]s is the table of the locks,
// and %[2]s that of the records.
const checkTablesSQL = `
SELECT l.id, l.key, l.token, l.fence, l.acquired_at, l.expires_at, l.took_over, l.interrupted, l.contended,
	r.id, r.state, r.fence, r.data, r.expires_at
FROM %[1]s l, %[2]s r LIMIT 0`

// A released file must keep its name and effect. In migrations it must also keep its bytes,
// because some tools store checksums. Each file must be safe to run twice, because another
// migration tool may have applied it. A new file also needs its columns in checkTablesSQL, and a
// copy in upmigrations that has no semicolon in a comment.
//
//go:embed migrations/*.sql upmigrations/*.sql
var migrationFiles embed.FS

// Migrations returns the plain SQL files that [Migrate] applies. Apply them in the order of
// their names. They create their tables in the first schema of search_path. For goose and
// golang-migrate, use [UpMigrations].
func Migrations() fs.FS {
	files, _ := fs.Sub(migrationFiles, "migrations") // Sub fails only for an invalid path
	return files
}

// UpMigrations returns the files of [Migrations] in a form that both goose and golang-migrate
// read. Give the tool a separate version table for them, because their numbers start at 1. With
// golang-migrate, use iofs.New and Config.MigrationsTable. With goose, pass WithTableName to
// NewProvider, and also WithDisableGlobalRegistry(true), or the application's Go migrations run
// again. There are no down migrations, because a retry would run again if its record were
// deleted.
func UpMigrations() fs.FS {
	files, _ := fs.Sub(migrationFiles, "upmigrations") // Sub fails only for an invalid path
	return files
}

// Migrate creates or upgrades the tables in one transaction. Several processes can call
// it concurrently. It records the applied files in the table reqlock_migrations. If the
// tables are up to date, Migrate only needs the right to read them, even if another tool has
// created them.
func Migrate(ctx context.Context, pool *pgxpool.Pool, opts ...Option) error {
	c, err := newConfig(pool, opts)
	if err != nil {
		return err
	}

	// A stricter isolation level would hide the work of the previous holder of the lock.
	err = pgx.BeginTxFunc(ctx, pool, pgx.TxOptions{IsoLevel: pgx.ReadCommitted}, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "SELECT pg_advisory_xact_lock($1)", migrationLock); err != nil {
			return err
		}
		if err := useSchema(ctx, tx, c.schema); err != nil {
			return err
		}
		return applyMigrations(ctx, tx)
	})

	if sqlState(err) == insufficientPrivilege {
		_, unusable := pool.Exec(ctx, fmt.Sprintf(checkTablesSQL, c.table("reqlock_locks"), c.table("reqlock_records")))
		if unusable == nil {
			return nil
		}
		err = fmt.Errorf("%w, and the tables are not ready (%v): migrate as a role with CREATE, and grant this role the use of the tables", err, unusable)
	}
	if err != nil {
		return fmt.Errorf("pglock: migrate: %w", explain(err))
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

// applyMigrations applies the migrations that the table reqlock_migrations does not list yet, in
// the order of their names.
func applyMigrations(ctx context.Context, tx pgx.Tx) error {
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

	names, err := fs.Glob(Migrations(), "*.sql")
	if err != nil {
		return err
	}
	for _, name := range names {
		if slices.Contains(applied, name) {
			continue
		}
		if err := applyMigration(ctx, tx, name); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

func applyMigration(ctx context.Context, tx pgx.Tx, name string) error {
	sql, err := fs.ReadFile(Migrations(), name)
	if err != nil {
		return err
	}
	if _, err := tx.Exec(ctx, string(sql)); err != nil {
		return err
	}
	_, err = tx.Exec(ctx, "INSERT INTO reqlock_migrations (name) VALUES ($1)", name)
	return err
}
