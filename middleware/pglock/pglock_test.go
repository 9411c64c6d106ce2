package pglock_test

import (
	"context"
	"crypto/rand"
	"net/url"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/inspecttest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/locktest"
	"github.com/reqlock/reqlock/middleware/pglock"
)

const (
	patience = 20 * time.Second // the limit for events that must happen
	longTTL  = time.Hour        // longer than any test

	sessions = "pg_stat_activity WHERE datname = current_database()"
)

// Tests use longTimeout unless they wait for a timeout, so a busy machine is not an outage.
var longTimeout, defaultTimeout = pglock.WithTimeout(patience), pglock.WithTimeout(lockcore.CallTimeout)

var quiet = pglock.WithObserver(func(context.Context, lock.Event) {})

func TestMain(m *testing.M) {
	gin.SetMode(gin.TestMode)
	goleak.VerifyTestMain(m,
		goleak.IgnoreAnyFunction("os/exec.(*Cmd).Wait"), // the shared server outlives the tests
		// pgx continues for a limited time after it has discarded a connection.
		goleak.IgnoreAnyFunction("github.com/jackc/pgx/v5/pgxpool.(*Pool).triggerHealthCheck.func1"))
}

// migrated returns a pool for a database that has the tables.
func migrated(t testing.TB, url string, opts ...pglock.Option) *pgxpool.Pool {
	t.Helper()
	pool := pgtest.Pool(t, url)
	require.NoError(t, pglock.Migrate(t.Context(), pool, opts...))
	return pool
}

// open returns a Locker that is closed when the test ends.
func open(t testing.TB, pool *pgxpool.Pool, opts ...pglock.Option) *pglock.Locker {
	t.Helper()
	l, err := pglock.New(pool, append([]pglock.Option{quiet, longTimeout}, opts...)...)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	return l
}

// proxied returns a pool whose connections go through a TCP proxy.
func proxied(t testing.TB, database string) (*pgxpool.Pool, *redistest.Proxy) {
	t.Helper()
	u, err := url.Parse(database)
	require.NoError(t, err)
	proxy := redistest.NewProxy(t, u.Host)
	u.Host = proxy.Addr()
	return pgtest.Pool(t, u.String()), proxy
}

// hold waits for a key and returns its lease.
func hold(t testing.TB, l lock.Locker, key string) lock.Lease {
	t.Helper()
	lease, err := l.Acquire(t.Context(), key, lock.Options{TTL: longTTL, Wait: patience})
	require.NoError(t, err)
	return lease
}

func execSQL(t testing.TB, pool *pgxpool.Pool, sql string, args ...any) {
	t.Helper()
	_, err := pool.Exec(t.Context(), sql, args...)
	require.NoError(t, err)
}

// count returns the result of "SELECT count(*) FROM from".
func count(t testing.TB, pool *pgxpool.Pool, from string) (n int) {
	t.Helper()
	require.NoError(t, pool.QueryRow(t.Context(), "SELECT count(*) FROM "+from).Scan(&n))
	return n
}

// awaitCount waits until count returns want.
func awaitCount(t testing.TB, pool *pgxpool.Pool, from string, want int) {
	t.Helper()
	for deadline := time.Now().Add(patience); count(t, pool, from) != want; time.Sleep(10 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "%s does not have %d rows", from, want)
	}
}

// awaitRenewal waits for the next renewal of the only lease.
func awaitRenewal(t testing.TB, pool *pgxpool.Pool) {
	t.Helper()
	var expiry string
	require.NoError(t, pool.QueryRow(t.Context(), "SELECT expires_at::text FROM reqlock_locks").Scan(&expiry))
	awaitCount(t, pool, "reqlock_locks WHERE expires_at > '"+expiry+"'", 1)
}

// awaitAvailable waits for the end of an outage.
func awaitAvailable(t *testing.T, l lock.Locker) {
	t.Helper()
	require.Eventually(t, func() bool {
		lease, err := l.Acquire(t.Context(), "probe", lock.Options{})
		return err == nil && lease.Release(t.Context()) == nil
	}, patience, 10*time.Millisecond)
}

// countingPool returns a pool, and the number of connections opened with its configuration.
func countingPool(t *testing.T, url string) (*pgxpool.Pool, *atomic.Int64) {
	connects := new(atomic.Int64)
	return pgtest.Pool(t, url, func(c *pgxpool.Config) {
		c.AfterConnect = func(context.Context, *pgx.Conn) error {
			connects.Add(1)
			return nil
		}
	}), connects
}

// beginWith runs sql in a transaction and leaves the transaction open.
func beginWith(t *testing.T, pool *pgxpool.Pool, sql string) pgx.Tx {
	t.Helper()
	tx, err := pool.Begin(t.Context())
	require.NoError(t, err)
	t.Cleanup(func() { _ = tx.Rollback(context.Background()) })
	_, err = tx.Exec(t.Context(), sql)
	require.NoError(t, err)
	return tx
}

func TestProtocol(t *testing.T) {
	t.Parallel()
	guardtest.Protocol(t, onDatabase(pgtest.Database(t)))
}

// onDatabase returns the function that opens a Fixture in a new schema of the database.
func onDatabase(url string) func(*testing.T) locktest.Fixture {
	return func(t *testing.T) locktest.Fixture {
		name := rand.Text()
		schema := pglock.WithSchema(name)
		direct := migrated(t, url, schema)
		pool, proxy := proxied(t, url)

		timeout := longTimeout
		if guardtest.BreaksBackend(t) {
			timeout = defaultTimeout // these cases expect an error within a second
		}
		l, peer := open(t, pool, schema, timeout), open(t, direct, schema)

		// On a busy machine, a login can take longer than the short TTLs of the cases.
		awaitAvailable(t, l)
		awaitAvailable(t, peer)

		return locktest.Fixture{
			Locker:    l,
			Peer:      peer,
			MinTTL:    1500 * time.Millisecond,
			LocalWork: true,
			Lose: func(key string) {
				execSQL(t, direct, `DELETE FROM "`+name+`".reqlock_locks WHERE key = $1`, []byte(key))
			},
			Break: func() { proxy.BlackHole(true) },
			Heal:  func() { proxy.BlackHole(false) },
		}
	}
}

func TestInspector(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Database(t))
	inspecttest.Run(t, open(t, pool), open(t, pool))
}

func TestFairnessBehindPgBouncer(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Bouncer(t, pgtest.Database(t)))
	guardtest.Fairness(t, open(t, pool), open(t, pool))
}
