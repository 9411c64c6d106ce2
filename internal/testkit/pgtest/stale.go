package pgtest

import (
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/pgserver"
)

// RestartWithIdleConns fills the pool of db with idle connections to srv, and then restarts srv.
//
// pg_terminate_backend is no substitute. A session leaves pg_stat_activity before its socket closes,
// so the next query can get a reset instead of the closed connection that a restart leaves.
func RestartWithIdleConns(t testing.TB, srv *pgserver.Server, db *sql.DB) {
	t.Helper()
	const count = 5 // more than database/sql tries for one call
	db.SetMaxIdleConns(count)

	var conns []*sql.Conn
	for range count {
		conn, err := db.Conn(t.Context())
		require.NoError(t, err)
		conns = append(conns, conn)
	}
	for _, conn := range conns {
		require.NoError(t, conn.Close())
	}

	srv.Stop()
	require.NoError(t, srv.Start())
}
