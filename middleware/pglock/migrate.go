package pglock

import (
	"context"
	"embed"
	"fmt"
	"io/fs"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/internal/stores/pgdb"
)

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

	check := fmt.Sprintf(checkTablesSQL, c.table("reqlock_locks"), c.table("reqlock_records"))
	return pgdb.Migration{Package: "pglock", Files: Migrations(), Schema: c.schema, CheckSQL: check}.Apply(ctx, pool)
}
