package main

import (
	"context"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/pglock"
)

// startPostgres starts a primary and a standby.
func startPostgres(t testing.TB, _ setup) backend {
	const database, keepWAL = "postgres", "wal_keep_size=256MB"
	ctx := context.Background()
	primary := pgtest.Start(t)
	require.NoError(t, pglock.Migrate(ctx, pgtest.Pool(t, primary.URL(database))))
	pgtest.Exec(t, primary.URL(database), "CREATE TABLE effects (run text)")
	primary.Stop()
	standby, err := primary.Clone()
	require.NoError(t, err)
	closeClone := standby.Close // bound now, because a failover swaps the variables
	t.Cleanup(func() { _ = closeClone() })

	startPrimary := func() { require.NoError(t, primary.Start(keepWAL)) }
	startStandby := func() {
		require.NoError(t, os.WriteFile(filepath.Join(standby.DataDir(), "standby.signal"), nil, 0o644))
		require.NoError(t, standby.Start(keepWAL, "wal_retrieve_retry_interval=200ms", "primary_conninfo="+primary.URL(database)))
	}
	startPrimary()
	startStandby()

	b := startSideRedis(t)
	b.servers = append(b.servers, primary.Addr(), standby.Addr())
	b.config.Postgres = strings.Replace(primary.URL(database), primary.Addr(), primary.Addr()+","+standby.Addr(), 1)
	b.recovery = history.TTL
	b.committed = func() []string { return query(t, primary.URL(database), "SELECT run FROM effects") }
	b.faults = append(b.faults, []fault{
		{"crash PostgreSQL", 0, func(random *rand.Rand) {
			primary.Crash()
			time.Sleep(between(random, 0, history.TTL))
			startPrimary()
		}},
		{"planned failover", 0, func(*rand.Rand) {
			await(t, "the standby to connect", func() bool {
				return len(query(t, primary.URL(database), "SELECT state FROM pg_stat_replication WHERE state = 'streaming'")) > 0
			})
			primary.Stop() // sends all commits to the standby
			pgtest.Exec(t, standby.URL(database), "SELECT pg_promote()")
			primary, standby = standby, primary
			startStandby()
		}},
	}...)
	return b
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
