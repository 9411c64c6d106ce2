package pglock_test

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/stores"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/records"
)

// These tests check which connections are replaced after another connection has failed.

const (
	blockedSessions = sessions + " AND wait_event_type = 'Lock'"
	readConns       = 3 // the connections that a Store uses for reads by default
)

// awaitBlocked waits until at least n statements wait for a lock.
func awaitBlocked(t *testing.T, admin *pgxpool.Pool, n int) {
	t.Helper()
	awaitCount(t, admin, fmt.Sprintf("(SELECT FROM %s LIMIT %d) blocked", blockedSessions, n), n)
}

// blockReads keeps n connections of store in use until the caller has called finish.
func blockReads(t *testing.T, admin *pgxpool.Pool, store *pglock.Store, n int) (finish func()) {
	t.Helper()
	tx := beginWith(t, admin, "LOCK TABLE reqlock_records")
	var reads sync.WaitGroup
	for i := range n {
		reads.Go(func() { assertRead(t, store) })
		awaitBlocked(t, admin, i+1)
	}
	return func() {
		require.NoError(t, tx.Rollback(t.Context()))
		reads.Wait()
	}
}

func assertRead(t *testing.T, store *pglock.Store) {
	_, err := store.Get(t.Context(), testRecord)
	assert.NoError(t, err)
}

func TestFailureKeepsRunningLogins(t *testing.T) {
	t.Parallel()

	url := pgtest.Database(t)
	admin := migrated(t, url)
	var slow atomic.Bool
	var slowLogins atomic.Int64
	logins, finishLogins := context.WithCancel(t.Context())
	defer finishLogins()
	store := openStore(t, pgtest.Pool(t, url, func(c *pgxpool.Config) {
		c.BeforeConnect = func(_ context.Context, c *pgx.ConnConfig) error {
			if slow.Load() {
				c.RuntimeParams["application_name"] = "slow"
				slowLogins.Add(1)
				<-logins.Done()
			}
			return nil
		}
	}))
	finishRead := blockReads(t, admin, store, 1)

	slow.Store(true)
	var second sync.WaitGroup
	second.Go(func() { assertRead(t, store) })
	require.Eventually(t, func() bool { return slowLogins.Load() >= 1 }, patience, time.Millisecond)

	execSQL(t, admin, "SELECT pg_terminate_backend(pid) FROM "+blockedSessions)
	require.Eventually(t, func() bool { return slowLogins.Load() >= 2 }, patience, time.Millisecond)
	slow.Store(false)
	finishLogins()
	finishRead()
	second.Wait()

	defer blockReads(t, admin, store, readConns)()
	require.EqualValues(t, slowLogins.Load(), count(t, admin, blockedSessions+" AND application_name = 'slow'"))
}

// Such a connection can lead to a former primary that replies again.
func TestFailureReplacesConnectionsInUse(t *testing.T) {
	t.Parallel()

	url := pgtest.Database(t)
	admin := migrated(t, url)
	store := openStore(t, pgtest.Pool(t, url))
	blockReads(t, admin, store, readConns)()
	finishReads := blockReads(t, admin, store, readConns)
	execSQL(t, admin, "CREATE TABLE old AS SELECT pid FROM "+blockedSessions)
	const blockedNewSessions = blockedSessions + " AND pid NOT IN (TABLE old)"

	execSQL(t, admin, "SELECT pg_terminate_backend(min(pid)) FROM old")
	awaitCount(t, admin, blockedNewSessions, 1)
	finishReads()

	defer blockReads(t, admin, store, readConns)()
	require.Equal(t, readConns, count(t, admin, blockedNewSessions))
}

// A restart also ends the connections that have logged in while a statement was running.
func TestRetryAvoidsConnectionsThatAreNewerThanTheFailedStatement(t *testing.T) {
	t.Parallel()

	url := pgtest.Database(t)
	admin := migrated(t, url)
	l := open(t, pgtest.Pool(t, url+"&application_name=pod"))
	lease, err := l.Acquire(t.Context(), "key", lock.Options{})
	require.NoError(t, err)

	tx := beginWith(t, admin, "SELECT FROM reqlock_locks FOR UPDATE")
	released := make(chan error, 1)
	go func() { released <- lease.Release(t.Context()) }()
	awaitBlocked(t, admin, 1)
	_, err = l.Interrupt(t.Context(), "other") // opens another connection
	require.NoError(t, err)

	execSQL(t, admin, "SELECT pg_terminate_backend(pid) FROM "+sessions+" AND application_name = 'pod' ORDER BY wait_event_type = 'Lock'")
	require.NoError(t, tx.Rollback(t.Context()))
	require.NoError(t, <-released)
}

func TestCloseWaitsForBeforeCloseOfReplacedConnections(t *testing.T) {
	t.Parallel()

	url := pgtest.Database(t)
	admin := migrated(t, url)
	var runningHooks atomic.Int64
	untilClose, beginClose := context.WithCancel(t.Context())
	defer beginClose()
	store := openStore(t, pgtest.Pool(t, url+"&application_name=idle", func(c *pgxpool.Config) {
		c.BeforeClose = func(conn *pgx.Conn) {
			if replaced := !conn.IsClosed() && untilClose.Err() == nil; replaced {
				runningHooks.Add(1)
				defer runningHooks.Add(-1)
				<-untilClose.Done()
				time.Sleep(200 * time.Millisecond)
			}
		}
	}))
	blockReads(t, admin, store, readConns)()

	execSQL(t, admin, "SELECT pg_terminate_backend(pid) FROM "+sessions+" AND application_name = 'idle'")
	awaitCount(t, admin, sessions+" AND application_name = 'idle'", 0)
	assertRead(t, store)
	require.Eventually(t, func() bool { return runningHooks.Load() > 0 }, patience, time.Millisecond)

	beginClose()
	require.NoError(t, store.Close())
	require.Zero(t, runningHooks.Load())
}

// holdWithProxiedRenewer takes a lease on a Locker whose shared connections are open and direct.
// The renewer's connection and all later ones go through proxy.
func holdWithProxiedRenewer(t *testing.T, admin *pgxpool.Pool, proxy *redistest.Proxy) *pglock.Locker {
	var useProxy atomic.Bool
	l := open(t, pgtest.Pool(t, admin.Config().ConnString(), func(c *pgxpool.Config) {
		c.ConnConfig.DialFunc = func(ctx context.Context, network, addr string) (net.Conn, error) {
			if useProxy.Load() {
				addr = proxy.Addr()
			}
			return new(net.Dialer).DialContext(ctx, network, addr)
		}
	}))

	tx := beginWith(t, admin, "LOCK TABLE reqlock_locks")
	var calls sync.WaitGroup
	calls.Go(func() { _, _ = l.Interrupt(t.Context(), "other") })
	calls.Go(func() {
		_, err := l.Acquire(t.Context(), "key", lock.Options{TTL: 6 * time.Second})
		assert.NoError(t, err)
	})
	awaitBlocked(t, admin, 2)

	useProxy.Store(true)
	require.NoError(t, tx.Rollback(t.Context()))
	calls.Wait()
	return l
}

func TestSlowLoginOfRenewalsKeepsTheSharedConnections(t *testing.T) {
	t.Parallel()
	url := pgtest.Database(t)
	admin := migrated(t, url)
	_, proxy := proxied(t, url)

	proxy.BlackHole(true)
	holdWithProxiedRenewer(t, admin, proxy)
	awaitRenewal(t, admin)
}

func TestSilentRenewalKeepsSharedConnectionsThatReply(t *testing.T) {
	t.Parallel()
	url := pgtest.Database(t)
	admin := migrated(t, url)
	_, proxy := proxied(t, url)
	l := holdWithProxiedRenewer(t, admin, proxy)
	awaitRenewal(t, admin)

	proxy.BlackHole(true)
	defer proxy.BlackHole(false)
	var caller sync.WaitGroup
	defer caller.Wait()
	traffic, stop := context.WithCancel(t.Context())
	defer stop()
	caller.Go(func() {
		for base.Sleep(traffic, 50*time.Millisecond) {
			_, _ = l.Interrupt(traffic, "other")
		}
	})

	awaitRenewal(t, admin)
}

func recordsOf(t *testing.T, l *pglock.Locker) records.Store {
	t.Helper()
	set, err := stores.Open(l)
	require.NoError(t, err)
	return set.Records
}

// addSecondHost lets a proxied pool also connect directly, as admin does.
func addSecondHost(c *pgxpool.Config, admin *pgxpool.Pool) {
	direct := admin.Config().ConnConfig
	second := &pgconn.FallbackConfig{Host: direct.Host, Port: direct.Port}
	c.ConnConfig.Fallbacks = append(c.ConnConfig.Fallbacks, second)
}

// A request reads its record before it takes its lock. While the first host is silent, it would
// otherwise wait for two slow logins, one after the other.
func TestLocksReconnectWhileTheRecordsDo(t *testing.T) {
	t.Parallel()
	const (
		lockConns, storeConns = 2, 2
		sweepTimeout          = 5 * time.Second // after this time, a sweep notices the silence too
	)

	url := pgtest.Database(t)
	admin := migrated(t, url)
	viaProxy, proxy := proxied(t, url)

	// The first two logins wait for each other, so the Locker opens both connections. Later logins hang.
	var started, finished atomic.Int64
	var firstLogins sync.WaitGroup
	firstLogins.Add(lockConns)
	pool := pgtest.Pool(t, viaProxy.Config().ConnString(), func(c *pgxpool.Config) {
		addSecondHost(c, admin)
		c.BeforeConnect = func(context.Context, *pgx.ConnConfig) error {
			if started.Add(1) > lockConns {
				<-t.Context().Done()
				return t.Context().Err()
			}
			firstLogins.Done()
			firstLogins.Wait()
			return nil
		}
		c.AfterConnect = func(context.Context, *pgx.Conn) error {
			finished.Add(1)
			return nil
		}
	})
	l := open(t, pool, defaultTimeout, pglock.WithStoreConns(storeConns))

	var calls sync.WaitGroup
	calls.Go(func() { _, _ = l.Inspect(t.Context(), lock.Query{}) })
	calls.Go(func() { _, _ = l.Interrupt(t.Context(), "other") })
	calls.Wait()
	require.Eventually(t, func() bool { return finished.Load() == lockConns }, patience, time.Millisecond)

	proxy.BlackHole(true)
	watch := testkit.StartStopwatch()
	_, err := recordsOf(t, l).Get(t.Context(), testRecord)
	require.ErrorIs(t, err, lock.ErrUnavailable)

	locksReconnect := func() bool { return started.Load() > lockConns+storeConns }
	require.Eventually(t, locksReconnect, patience, time.Millisecond)
	require.Less(t, watch.Stop(), sweepTimeout)
}

// The server can refuse new connections, or need long for a login.
func TestTimeoutOfRecordsKeepsWorkingConnectionsOfLocks(t *testing.T) {
	t.Parallel()
	const timeout = 1500 * time.Millisecond // the stall must end before a sweep times out

	for _, fault := range []string{"only host stalls", "table is locked"} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()

			url := pgtest.Database(t)
			admin := migrated(t, url)
			viaProxy, proxy := proxied(t, url)
			l := open(t, pgtest.Pool(t, viaProxy.Config().ConnString()+"&application_name=pod", func(c *pgxpool.Config) {
				if fault == "table is locked" {
					addSecondHost(c, admin)
				}
			}), pglock.WithTimeout(timeout))

			interrupt := func() {
				_, err := l.Interrupt(t.Context(), "key")
				require.NoError(t, err)
			}
			time.Sleep(time.Second) // the first sweeps would otherwise occupy the connection during the stall
			interrupt()
			execSQL(t, admin, "CREATE TABLE old AS SELECT pid FROM "+sessions+" AND application_name = 'pod'")

			if fault == "table is locked" {
				beginWith(t, admin, "LOCK TABLE reqlock_records")
			} else {
				proxy.Hold(true)
			}
			_, err := recordsOf(t, l).Get(t.Context(), testRecord)
			require.ErrorIs(t, err, lock.ErrUnavailable)
			time.Sleep(timeout * 5 / 4) // a test of the locks' connection would time out
			proxy.Hold(false)

			interrupt()
			require.Zero(t, count(t, admin, "old WHERE pid NOT IN (SELECT pid FROM "+sessions+")"))
		})
	}
}
