package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
	"github.com/reqlock/reqlock/internal/pgserver"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/pglock"
)

const (
	database = "postgres"
	keepWAL  = "wal_keep_size=256MB"

	// connectTimeout is the value from docs/operation/postgres.md.
	connectTimeout = 2 * time.Second

	// failoverWait is the time for which pglock delays claims after a failover.
	failoverWait = 3 * time.Second
)

// A postgres injects the faults of a primary with an asynchronous standby.
type postgres struct {
	t                testing.TB
	primary, standby *pgserver.Server
	replication      *redistest.Proxy // the standby's link to the primary
	lostCommits      []string
}

func startPostgres(t testing.TB, _ setup) backend {
	primary := pgtest.Start(t)
	require.NoError(t, pglock.Migrate(context.Background(), pgtest.Pool(t, primary.URL(database))))
	pgtest.Exec(t, primary.URL(database), "CREATE TABLE effects (run text)")
	primary.Stop()
	standby, err := primary.Clone()
	require.NoError(t, err)
	t.Cleanup(func() { _ = standby.Close() })

	pg := &postgres{t: t, primary: primary, standby: standby}
	pg.startPrimary()
	pg.startStandby()

	b, _ := startSideRedis(t)
	b.servers = append(b.servers, primary.Addr(), standby.Addr())
	b.config.Postgres = fmt.Sprint(urlVia(primary, primary.Addr()+","+standby.Addr()), "&connect_timeout=", connectTimeout.Seconds())
	b.recovery = history.TTL
	b.commits = func() (kept, lost []string) { return pg.committed(pg.primary), pg.lostCommits }
	b.faults = append(b.faults,
		fault{name: "crash PostgreSQL", inject: pg.crash},
		fault{name: "planned failover", inject: pg.switchOver, pause: failoverWait},
	)
	b.loadFaults = func(l *load) []fault { return []fault{pg.promotionFault(l)} }
	return b
}

// urlVia returns the URL of server, with hosts in place of its address.
func urlVia(server *pgserver.Server, hosts string) string {
	return strings.Replace(server.URL(database), server.Addr(), hosts, 1)
}

func (pg *postgres) startPrimary() { require.NoError(pg.t, pg.primary.Start(keepWAL)) }

func (pg *postgres) startStandby() {
	pg.replication = redistest.NewProxy(pg.t, pg.primary.Addr())
	source := "primary_conninfo=" + urlVia(pg.primary, pg.replication.Addr())
	require.NoError(pg.t, os.WriteFile(filepath.Join(pg.standby.DataDir(), "standby.signal"), nil, 0o644))
	require.NoError(pg.t, pg.standby.Start(keepWAL, "wal_retrieve_retry_interval=200ms", source))
}

func (pg *postgres) awaitStandby() {
	await(pg.t, "the standby to connect", func() bool {
		return len(query(pg.t, pg.primary.URL(database), "SELECT state FROM pg_stat_replication WHERE state = 'streaming'")) > 0
	})
}

// promote makes the standby the primary. The former primary must have stopped.
func (pg *postgres) promote() {
	pgtest.Exec(pg.t, pg.standby.URL(database), "SELECT pg_promote()")
	pg.primary, pg.standby = pg.standby, pg.primary
}

// committed returns the IDs of the runs whose transactions are on server.
func (pg *postgres) committed(server *pgserver.Server) []string {
	return query(pg.t, server.URL(database), "SELECT run FROM effects")
}

func (pg *postgres) crash(random *rand.Rand) {
	pg.primary.Crash()
	time.Sleep(between(random, 0, history.TTL))
	pg.startPrimary()
}

func (pg *postgres) switchOver(*rand.Rand) {
	pg.awaitStandby()
	pg.primary.Stop() // sends all commits to the standby
	pg.promote()
	pg.startStandby()
}

// promotionFault lets the primary's machine die while the standby lags. Clients retry the payments
// that have finished during the lag. The former primary stays silent until the pods have recovered.
func (pg *postgres) promotionFault(l *load) fault {
	setSilent := func(server *pgserver.Server, on bool) {
		for _, p := range l.pods {
			p.linkTo[server.Addr()].BlackHole(on)
		}
	}

	inject := func(random *rand.Rand) {
		pg.awaitStandby()
		pg.replication.BlackHole(true)
		time.Sleep(between(random, 0, history.TTL/2))
		retry := l.finishPayments(random)

		setSilent(pg.primary, true)
		acknowledged := pg.committed(pg.primary)
		pg.primary.Crash()
		retry()
		time.Sleep(between(random, 0, history.TTL))
		pg.promote()

		kept := pg.committed(pg.primary)
		lost := slices.DeleteFunc(acknowledged, func(run string) bool { return slices.Contains(kept, run) })
		pg.lostCommits = append(pg.lostCommits, lost...)
	}
	rebuildStandby := func() {
		setSilent(pg.standby, false)
		require.NoError(pg.t, pg.standby.ReplaceData(pg.primary))
		pg.startStandby()
	}
	return fault{
		name: "promote a lagging standby", mayLose: history.Locks | history.Results,
		inject: inject, pause: connectTimeout + failoverWait, cleanUp: rebuildStandby,
	}
}

func query(t testing.TB, url, sql string) []string {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	conn, err := pgx.Connect(ctx, url)
	require.NoError(t, err)
	defer conn.Close(ctx)
	rows, _ := conn.Query(ctx, sql) // CollectRows returns the error
	column, err := pgx.CollectRows(rows, pgx.RowTo[string])
	require.NoError(t, err)
	return column
}
