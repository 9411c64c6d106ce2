package docstest_test

import (
	"context"
	"crypto/rand"
	"net/http"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
)

// setUpPostgres has the code of docs/operation/postgres.md.
func setUpPostgres(ctx context.Context, pool *pgxpool.Pool, serve func(lock.Locker)) error {
	if err := pglock.Migrate(ctx, pool); err != nil {
		return err
	}
	locks, err := pglock.New(pool)
	if err != nil {
		return err
	}
	defer locks.Close()
	serve(locks)
	return nil
}

func TestDocumentedRightsAreEnoughAfterTheSetUp(t *testing.T) {
	url := pgtest.Database(t)
	require.NoError(t, setUpPostgres(t.Context(), pgtest.Pool(t, url), func(lock.Locker) {}))

	role := "app_" + strings.ToLower(rand.Text()) // All databases of a server share its roles.
	grant := excerpt.FindStringSubmatch(read(t, "../../../docs/operation/postgres.md"))[2]
	pgtest.Exec(t, url, "CREATE ROLE "+role)
	pgtest.Exec(t, url, strings.ReplaceAll(grant, "TO app", "TO "+role))

	restricted := pgtest.Pool(t, url, func(c *pgxpool.Config) { c.ConnConfig.RuntimeParams["role"] = role })
	require.NoError(t, setUpPostgres(t.Context(), restricted, func(locks lock.Locker) {
		require.Equal(t, http.StatusCreated, pay(newRouter(locks, 0), "k1").StatusCode)
	}))
}
