package pglock_test

import (
	"crypto/rand"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
)

// holdAsUser takes a lease as a new user, who can open the given number of connections.
func holdAsUser(t *testing.T, connections string) (admin *pgxpool.Pool, user string) {
	url := pgtest.Database(t)
	admin, user = migrated(t, url), "user_"+strings.ToLower(rand.Text())
	execSQL(t, admin, "CREATE USER "+user+" PASSWORD 'secret' CONNECTION LIMIT "+connections+"; GRANT ALL ON reqlock_locks TO "+user)
	pool := pgtest.Pool(t, url, func(c *pgxpool.Config) { c.ConnConfig.User, c.ConnConfig.Password = user, "secret" })
	_, err := open(t, pool).Acquire(t.Context(), "key", lock.Options{TTL: 4 * time.Second})
	require.NoError(t, err)
	return admin, user
}

func TestLeaseIsRenewedWithASingleConnection(t *testing.T) {
	t.Parallel()
	admin, _ := holdAsUser(t, "1")
	awaitRenewal(t, admin)
}

func TestBrokenConnectionOfRenewalsClosesNoOther(t *testing.T) {
	t.Parallel()
	admin, user := holdAsUser(t, "2")
	awaitRenewal(t, admin)
	execSQL(t, admin, "ALTER USER "+user+" CONNECTION LIMIT 0")
	execSQL(t, admin, "SELECT pg_terminate_backend((SELECT pid FROM "+sessions+" AND usename = $1 ORDER BY backend_start DESC LIMIT 1))", user)
	awaitRenewal(t, admin)
}
