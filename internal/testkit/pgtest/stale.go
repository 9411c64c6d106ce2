package pgtest

import (
	"database/sql"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// FillWithStaleConns fills the pool of db with idle connections that the server has closed, as in a restart.
// It also ends the sessions of other pools on that database.
func FillWithStaleConns(t testing.TB, db *sql.DB) {
	t.Helper()
	const count = 5 // more than database/sql tries for one call
	db.SetMaxIdleConns(count)

	var conns []*sql.Conn
	for range count + 1 {
		conn, err := db.Conn(t.Context())
		require.NoError(t, err)
		conns = append(conns, conn)
	}

	const endOthers = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
	require.Eventually(t, func() bool {
		var others int
		err := conns[count].QueryRowContext(t.Context(), endOthers).Scan(&others)
		return err == nil && others == 0
	}, time.Minute, 10*time.Millisecond)

	// The working connection returns last, so the full pool closes it.
	for _, conn := range conns {
		require.NoError(t, conn.Close())
	}
}
