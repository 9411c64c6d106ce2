package pglock

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/reqlock/reqlock/internal/lockcore"
)

// reloginPause is the shortest time between two reconnects because of missing rights.
const reloginPause = time.Second

// withConn calls f. If a new connection can cure the error, for example after a restart, a
// failover or a change of the user, withConn calls f once more.
func (db *database) withConn(ctx context.Context, timeout time.Duration, f func(context.Context, *pgx.Conn) error) error {
	retry, err := db.try(ctx, timeout, f)
	if retry {
		_, err = db.try(ctx, timeout, f)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", db.name, explain(err))
	}
	return nil
}

// try gives f the whole timeout, even after a wait for a connection. A timeout closes the
// connection, so a slow login would otherwise be repeated forever.
func (db *database) try(ctx context.Context, timeout time.Duration, f func(context.Context, *pgx.Conn) error) (retry bool, err error) {
	connecting, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	conn, err := db.pool.Acquire(connecting)
	if err != nil {
		return false, err
	}
	ctx, cancel = context.WithTimeout(ctx, timeout)
	defer cancel()
	err = f(ctx, conn.Conn())
	if err == nil || !conn.Conn().IsClosed() && sqlState(err) != readOnlyTransaction {
		conn.Release()
		return db.reloginAfter(err), err
	}
	// If the server is silent, Release would block the pool's slot for 15 seconds.
	db.closeHijacked(conn.Hijack())
	db.pool.Reset() // the idle connections are probably broken too
	return ctx.Err() == nil, err
}

// reloginAfter reports whether err can mean that the user has lost its rights. In that case it
// replaces the connections, because BeforeConnect may supply another user by now.
func (db *database) reloginAfter(err error) bool {
	state := sqlState(err)
	db.mu.Lock()
	defer db.mu.Unlock()
	// PostgreSQL silently ignores a schema in search_path that the user may not use.
	tableVanished := state == undefinedTable && !db.lastReply.IsZero()
	if state != insufficientPrivilege && !tableVanished {
		return false
	}
	if time.Since(db.lastRelogin) >= reloginPause {
		db.lastRelogin = time.Now()
		db.pool.Reset() // closes the connections in the background
	}
	return true
}

// dropIdleIfSilent closes the idle connections if no statement has ended during a long wait
// that began at start. After a NAT timeout, they are all silent. A caller gives up just before
// its statement does, so the next call would otherwise take one of them.
func (db *database) dropIdleIfSilent(start time.Time) {
	db.mu.Lock()
	silent := time.Since(start) > db.timeout/2 && db.lastReply.Before(start) && db.lastFailure.Before(start)
	db.mu.Unlock()
	if silent && db.pool.Stat().IdleConns() > 0 {
		db.pool.Reset()
	}
}

func (db *database) closeHijacked(conn *pgx.Conn) {
	if hook := db.pool.Config().BeforeClose; hook != nil {
		hook(conn)
	}
	ctx, cancel := context.WithTimeout(context.Background(), lockcore.CallTimeout)
	defer cancel()
	_ = conn.Close(ctx) // the socket is closed even after an error
}
