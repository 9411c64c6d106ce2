package pglock_test

import (
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/records"
)

func TestConcurrentMigrations(t *testing.T) {
	t.Parallel()

	url := pgtest.Database(t)
	for schema, url := range map[string]string{
		`a "quoted" Name`: url + "&default_transaction_isolation=serializable",
		"pgbouncer":       pgtest.Bouncer(t, url),
	} {
		pool := pgtest.Pool(t, url)
		var pods sync.WaitGroup
		for range 8 {
			pods.Go(func() {
				assert.NoError(t, pglock.Migrate(t.Context(), pool, pglock.WithSchema(schema)))
				assert.NoError(t, pglock.Migrate(t.Context(), pool))
			})
		}
		pods.Wait()
	}
}

func TestFilesWorkWithAnotherMigrationTool(t *testing.T) {
	t.Parallel()
	pool := pgtest.Pool(t, pgtest.Database(t))
	names, err := fs.Glob(pglock.Migrations(), "*")
	require.NoError(t, err)
	for _, name := range names {
		sql, err := fs.ReadFile(pglock.Migrations(), name)
		require.NoError(t, err)
		execSQL(t, pool, string(sql))
	}
	lease := hold(t, open(t, pool), "key")

	require.NoError(t, pglock.Migrate(t.Context(), pool))
	require.Equal(t, len(names), count(t, pool, "reqlock_migrations"))
	require.NoError(t, lease.Release(t.Context()))
}

func TestRoleWithoutDDLRights(t *testing.T) {
	t.Parallel()
	url, role, schema := pgtest.Database(t), rand.Text(), pglock.WithSchema("reqlock")
	execSQL(t, migrated(t, url, schema), fmt.Sprintf(`
		CREATE ROLE %[1]q LOGIN PASSWORD '%[1]s';
		GRANT USAGE ON SCHEMA reqlock TO %[1]q;
		GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA reqlock TO %[1]q;
		INSERT INTO reqlock.reqlock_migrations VALUES ('9999_of_a_newer_pod.sql')`, role))

	pool := migrated(t, url+"&user="+role+"&password="+role, schema)
	require.NoError(t, hold(t, open(t, pool, schema), "key").Release(t.Context()))
	require.ErrorContains(t, pglock.Migrate(t.Context(), pool, pglock.WithSchema("other")), "permission denied")
}

func TestMigrateAcceptsTablesThatAnotherRoleCreatedByHand(t *testing.T) {
	t.Parallel()

	url, role := pgtest.Database(t), rand.Text()
	pgtest.Exec(t, url, fmt.Sprintf(`
		CREATE ROLE %[1]q LOGIN PASSWORD '%[1]s';
		CREATE SCHEMA reqlock;
		GRANT USAGE ON SCHEMA reqlock TO %[1]q;
		ALTER DEFAULT PRIVILEGES GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO %[1]q`, role))
	app, schema := pgtest.Pool(t, url+"&user="+role+"&password="+role), pglock.WithSchema("reqlock")

	names, err := fs.Glob(pglock.Migrations(), "*")
	require.NoError(t, err)
	for _, name := range names {
		require.ErrorContains(t, pglock.Migrate(t.Context(), app, schema), "permission denied", "%s is missing", name)
		sql, err := fs.ReadFile(pglock.Migrations(), name)
		require.NoError(t, err)
		pgtest.Exec(t, url+"&search_path=reqlock", string(sql))
	}

	require.NoError(t, pglock.Migrate(t.Context(), app, schema))
}

func TestUpMigrationsContainEveryMigration(t *testing.T) {
	t.Parallel()

	names, err := fs.Glob(pglock.Migrations(), "*")
	require.NoError(t, err)
	for _, name := range names {
		plain, err := fs.ReadFile(pglock.Migrations(), name)
		require.NoError(t, err)
		up, err := fs.ReadFile(pglock.UpMigrations(), strings.TrimSuffix(name, ".sql")+".up.sql")
		require.NoError(t, err)

		comments := regexp.MustCompile(`--.*`)
		require.Equal(t, comments.ReplaceAllString("\n"+string(plain), ""), comments.ReplaceAllString(string(up), ""))
		require.True(t, strings.HasPrefix(string(up), "-- +goose Up\n"))
		require.NotRegexp(t, `--.*;`, string(up), "golang-migrate can split a file at every semicolon")
	}
}

// The tables and rows are those of format 1. Do not change them; add a migration instead.
func TestStoredFormat(t *testing.T) {
	t.Parallel()

	pool := pgtest.Pool(t, pgtest.Database(t))
	for _, released := range []struct{ name, sum string }{
		{"0001_locks.sql", "a54399205d7d7f3c54bd838556894d428d1c42e1be809b6a12c95d39ed92a34d"},
		{"0002_records.sql", "190ae4117b2d687e0e81526433a1421012a5ecf015eb1970ad3ff3b104b5a7b3"},
	} {
		sql, err := fs.ReadFile(pglock.Migrations(), released.name)
		require.NoError(t, err)
		require.Equal(t, released.sum, fmt.Sprintf("%x", sha256.Sum256(sql)), "%s has changed", released.name)
		execSQL(t, pool, string(sql))
	}

	execSQL(t, pool, `
		INSERT INTO reqlock_locks (id, key, token, fence, acquired_at, expires_at) VALUES
			(sha256('held'), 'held', 'TOKEN', 1, now(), now() + interval '1 hour'),
			(sha256('free'), 'free', NULL, 8000000000000000, now(), now() + interval '1 hour');
		INSERT INTO reqlock_records (id, state, fence, data, expires_at) VALUES
			(sha256('paid:order'), 'written', 7, 'response', now() + interval '1 hour'),
			(sha256('paying:order'), 'claimed', 8, 'claim', now() + interval '1 hour')`)
	require.NoError(t, pglock.Migrate(t.Context(), pool))

	locks := open(t, pool)
	_, err := locks.Acquire(t.Context(), "held", lock.Options{})
	require.ErrorIs(t, err, lock.ErrBusy)
	require.Greater(t, hold(t, locks, "free").Fence(), uint64(8000000000000000))

	store := openStore(t, pool)
	for name, want := range map[string]*records.Record{"paid": {Data: "response"}, "paying": {Fence: 8, Data: "claim"}} {
		got, err := store.Get(t.Context(), records.ID{Key: "order", Name: name})
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
}
