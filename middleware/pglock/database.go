package pglock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgconn/ctxwatch"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/internal/lockcore"
)

// connectTimeout applies if the application sets none. An attempt to connect continues
// after its caller has timed out, so later calls work even if connecting is slow.
const connectTimeout = 5 * time.Second

// Settings for one transaction. Session settings would not work behind PgBouncer.
const (
	// byIndex keeps PostgreSQL from caching a sequential scan while a table is almost
	// empty, and from planning a prepared statement again for each call.
	byIndex = `set_config('enable_seqscan', 'off', true), set_config('plan_cache_mode', 'force_generic_plan', true)`

	// durable makes the commit survive a crash, even if the application's commits do not.
	durable = `set_config('synchronous_commit', replace(current_setting('synchronous_commit'), 'off', 'on'), true)`

	// asynchronous commits without waiting for the disk.
	asynchronous = `set_config('synchronous_commit', 'off', true)`
)

// A statement is SQL that is safe to repeat, and the settings that it runs with.
type statement struct{ settings, sql string }

// A database is a private connection pool with a circuit breaker.
type database struct {
	name    string
	pool    *pgxpool.Pool
	timeout time.Duration
	health  *lockcore.Health
}

// newDatabase returns a database that connects in the same way as the application's pool.
func newDatabase(application *pgxpool.Pool, size int32, options config) (*database, error) {
	c := application.Config()
	c.MaxConns, c.MinConns, c.MinIdleConns = size, 0, 0
	c.ConnConfig.ConnectTimeout = cmp.Or(c.ConnConfig.ConnectTimeout, connectTimeout)
	c.ShouldPing = func(context.Context, pgxpool.ShouldPingParams) bool { return false } // withConn retries instead

	// These hooks expect the context of one request, but a batch serves many requests.
	//lint:ignore SA1019 applications still set BeforeAcquire
	c.BeforeAcquire, c.PrepareConn, c.AfterRelease, c.ConnConfig.Tracer = nil, nil, nil, nil
	c.ConnConfig.OnNotification = nil // a handler would take the listener's notifications
	// The application's handler can wait for the server after a timeout.
	c.ConnConfig.BuildContextWatcherHandler = func(conn *pgconn.PgConn) ctxwatch.Handler {
		return &pgconn.DeadlineContextWatcherHandler{Conn: conn.Conn()}
	}

	pool, err := pgxpool.NewWithConfig(context.Background(), c)
	if err != nil {
		return nil, fmt.Errorf("pglock: %w", err)
	}
	db := &database{name: fmt.Sprintf("PostgreSQL at %s:%d", c.ConnConfig.Host, c.ConnConfig.Port), pool: pool, timeout: options.timeout}
	db.health = lockcore.NewHealth(db.name, options.observer, db.timeout, db.probe)
	return db, nil
}

// probe returns an error unless the server responds and accepts writes.
func (db *database) probe(ctx context.Context) error {
	return db.withConn(ctx, func(conn *pgx.Conn) error {
		readOnly, err := conn.Exec(ctx, "SELECT WHERE current_setting('transaction_read_only')::boolean")
		if readOnly.RowsAffected() > 0 {
			return &pgconn.PgError{Severity: "ERROR", Code: readOnlyTransaction, Message: "the server is read-only"}
		}
		return err
	})
}

func (db *database) close() {
	db.health.Close()
	db.pool.Close()
}

// query runs s in its own transaction, in one round trip. If the connection breaks,
// query can call read a second time. The rows are valid only if query returns nil.
func (db *database) query(ctx context.Context, s statement, read func(pgx.Rows) error, args ...any) error {
	if err := db.health.Err(); err != nil {
		return err
	}
	err := db.withConn(ctx, func(conn *pgx.Conn) error {
		var batch pgx.Batch
		batch.Queue("BEGIN ISOLATION LEVEL READ COMMITTED") // stricter levels fail on concurrent updates
		batch.Queue("SELECT " + s.settings)
		batch.Queue(s.sql, args...).Query(read)
		batch.Queue("COMMIT")
		err := conn.SendBatch(ctx, &batch).Close()
		if sqlState(err) != "" {
			_, _ = conn.Exec(ctx, "ROLLBACK") // if this fails, the connection is discarded
		}
		return err
	})
	if err == nil || isLockTimeout(err) {
		db.health.Succeeded(ctx)
	} else if !errors.Is(ctx.Err(), context.Canceled) {
		db.health.Failed(ctx, err)
	}
	return err
}

// collect is like query, but returns the rows.
func collect[T any](ctx context.Context, db *database, s statement, scan pgx.RowToFunc[T], args ...any) ([]T, error) {
	var result []T
	err := db.query(ctx, s, func(rows pgx.Rows) (err error) {
		result, err = pgx.CollectRows(rows, scan)
		return err
	}, args...)
	if err != nil {
		return nil, err
	}
	return result, nil
}

// withConn calls f. If the connection is broken, for example after a restart or an idle
// timeout, withConn calls f once more with a new connection. A read-only server counts
// as broken, because a new connection can reach the new primary after a failover.
func (db *database) withConn(ctx context.Context, f func(*pgx.Conn) error) error {
	broken, err := db.try(ctx, f)
	if broken && ctx.Err() == nil {
		_, err = db.try(ctx, f)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", db.name, explain(err))
	}
	return nil
}

func (db *database) try(ctx context.Context, f func(*pgx.Conn) error) (broken bool, err error) {
	conn, err := db.pool.Acquire(ctx)
	if err != nil {
		return false, err
	}
	err = f(conn.Conn())
	if err == nil || !conn.Conn().IsClosed() && sqlState(err) != readOnlyTransaction {
		conn.Release()
		return false, err
	}
	// If the server is silent, Release would block the pool's slot for 15 seconds.
	db.closeHijacked(conn.Hijack())
	db.pool.Reset() // the idle connections are probably broken too
	return true, err
}

func (db *database) closeHijacked(conn *pgx.Conn) {
	if hook := db.pool.Config().BeforeClose; hook != nil {
		hook(conn)
	}
	ctx, cancel := context.WithTimeout(context.Background(), lockcore.CallTimeout)
	defer cancel()
	_ = conn.Close(ctx) // the socket is closed even after an error
}
