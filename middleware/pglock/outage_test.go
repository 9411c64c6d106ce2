package pglock_test

import (
	"context"
	"crypto/rand"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
)

func TestLongTimeoutOutlastsAStall(t *testing.T) {
	t.Parallel()
	url := pgtest.Database(t)
	migrated(t, url)
	pool, proxy := proxied(t, url)
	l, store := open(t, pool, pglock.WithTimeout(patience)), openStore(t, pool, pglock.WithTimeout(patience))
	proxy.Hold(true)
	time.AfterFunc(1500*time.Millisecond, func() { proxy.Hold(false) })
	acquired := startWaiter(t, l, "key")
	_, err := store.Get(t.Context(), testRecord)
	require.NoError(t, err)
	require.NoError(t, <-acquired)
}

func TestConnectionsFollowANewUser(t *testing.T) {
	t.Parallel()
	url := pgtest.Database(t)
	admin := migrated(t, url, pglock.WithSchema("app"))
	var user atomic.Value
	switchUser := func() string {
		name := "user_" + strings.ToLower(rand.Text())
		execSQL(t, admin, "CREATE USER "+name+" PASSWORD 'secret'; GRANT USAGE ON SCHEMA app TO "+name+"; GRANT ALL ON ALL TABLES IN SCHEMA app TO "+name)
		user.Store(name)
		return name
	}
	pool := pgtest.Pool(t, url+"&search_path=app", func(c *pgxpool.Config) {
		c.BeforeConnect = func(_ context.Context, c *pgx.ConnConfig) error {
			c.User, c.Password = user.Load().(string), "secret"
			return nil
		}
	})
	for _, revoke := range []string{"REVOKE ALL ON ALL TABLES IN SCHEMA app FROM ?", "REVOKE USAGE ON SCHEMA app FROM ?", "DROP OWNED BY ?; DROP USER ?"} {
		old := switchUser()
		l, store := open(t, pool), openStore(t, pool)
		lease := hold(t, l, old)
		_, err := store.Get(t.Context(), testRecord)
		require.NoError(t, err)

		switchUser()
		execSQL(t, admin, strings.ReplaceAll(revoke, "?", old))
		require.NoError(t, lease.Release(t.Context()), revoke)
		_, err = store.Get(t.Context(), testRecord)
		require.NoError(t, err, revoke)
	}
}

func TestRefusedWritesStayAnOutage(t *testing.T) {
	t.Parallel()
	pool := migrated(t, pgtest.Database(t))
	execSQL(t, pool, "ALTER TABLE reqlock_locks ADD CONSTRAINT refuse CHECK (false)")
	var events guardtest.Events
	l := open(t, pool, pglock.WithObserver(events.Observe))
	_, err := l.Acquire(t.Context(), "key", lock.Options{})
	require.ErrorIs(t, err, lock.ErrUnavailable)

	time.Sleep(time.Second)                  // the shortest time until a recovery is reported
	_, err = l.Interrupt(t.Context(), "key") // only reads
	require.NoError(t, err)
	require.Len(t, events.All(), 1)

	execSQL(t, pool, "ALTER TABLE reqlock_locks DROP CONSTRAINT refuse")
	hold(t, l, "key")
	guardtest.Await[lock.BackendRecovered](t, &events)
}

// silenceable returns a pool, and a function that silences the open connections like a NAT
// timeout does. New connections work.
func silenceable(t *testing.T) (pool *pgxpool.Pool, silence func()) {
	url := pgtest.Database(t)
	migrated(t, url)
	_, proxy := proxied(t, url)
	var silent atomic.Bool
	pool = pgtest.Pool(t, url, func(c *pgxpool.Config) {
		c.ConnConfig.DialFunc = func(ctx context.Context, network, addr string) (net.Conn, error) {
			if !silent.Load() {
				addr = proxy.Addr()
			}
			return new(net.Dialer).DialContext(ctx, network, addr)
		}
	})
	return pool, func() {
		silent.Store(true)
		proxy.BlackHole(true)
	}
}

func TestSilentConnectionsFailOneCall(t *testing.T) {
	t.Parallel()
	pool, silence := silenceable(t)
	store := openStore(t, pool, pglock.WithTimeout(4*time.Second))
	var burst sync.WaitGroup
	for range 1000 {
		burst.Go(func() {
			_, err := store.Get(t.Context(), testRecord)
			assert.NoError(t, err)
		})
	}
	burst.Wait()
	silence()
	_, _ = store.Get(t.Context(), testRecord)
	_, err := store.Get(t.Context(), testRecord)
	require.NoError(t, err)
}

func TestLeaseSurvivesSilentConnectionsWithALongTimeout(t *testing.T) {
	t.Parallel()
	pool, silence := silenceable(t)
	l := open(t, pool, pglock.WithTimeout(time.Hour))
	awaitAvailable(t, l)
	lease, err := l.Acquire(t.Context(), "key", lock.Options{TTL: lock.DefaultTTL})
	require.NoError(t, err)
	silence()
	awaitCount(t, pool, "reqlock_locks WHERE expires_at > acquired_at + interval '10s'", 1)
	require.NoError(t, lease.Release(t.Context()))
}

// Each login leaves too little of the timeout for the first statement.
func TestSlowLoginFinishes(t *testing.T) {
	t.Parallel()
	url := pgtest.Database(t)
	migrated(t, url)
	slow, proxy := proxied(t, url)
	proxy.Delay(50 * time.Millisecond)
	pool := pgtest.Pool(t, slow.Config().ConnString(), func(c *pgxpool.Config) {
		var started sync.Map // by the context of the attempt
		c.BeforeConnect = func(ctx context.Context, _ *pgx.ConnConfig) error {
			started.Store(ctx, time.Now())
			return nil
		}
		c.AfterConnect = func(ctx context.Context, _ *pgx.Conn) error {
			start, _ := started.Load(ctx)
			time.Sleep(700*time.Millisecond - time.Since(start.(time.Time)))
			return ctx.Err()
		}
	})
	awaitAvailable(t, open(t, pool, defaultTimeout))
}
