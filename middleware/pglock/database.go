package pglock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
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
type statement struct {
	settings, sql string
	timeout       time.Duration // 0 selects the database's timeout
	inserts       bool          // whether a success proves that the server accepts new rows
}

// A database is a private connection pool with a circuit breaker.
type database struct {
	name      string
	pool      *pgxpool.Pool
	timeout   time.Duration
	health    *lockcore.Health
	stopProbe context.CancelFunc

	mu                     sync.Mutex
	lastReply, lastFailure time.Time // ends of the latest successful and failed statements
	lastRelogin            time.Time
	refusesInserts         bool // whether the server rejected the latest statement that inserts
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
	// The probe has its own time limits, so that it survives a slow login.
	var probing context.Context
	probing, db.stopProbe = context.WithCancel(context.Background())
	db.health = lockcore.NewHealth(db.name, options.observer, db.timeout, func(context.Context) error { return db.probe(probing) })
	return db, nil
}

// probe returns an error unless the server responds and accepts writes.
func (db *database) probe(ctx context.Context) error {
	return db.withConn(ctx, db.timeout, func(ctx context.Context, conn *pgx.Conn) error {
		readOnly, err := conn.Exec(ctx, "SELECT WHERE current_setting('transaction_read_only')::boolean")
		if readOnly.RowsAffected() > 0 {
			return &pgconn.PgError{Severity: "ERROR", Code: readOnlyTransaction, Message: "the server is read-only"}
		}
		return err
	})
}

func (db *database) close() {
	db.stopProbe()
	db.health.Close()
	db.pool.Close()
}

// query runs s in its own transaction, in one round trip. If the connection breaks,
// query can call read a second time. The rows are valid only if query returns nil.
func (db *database) query(ctx context.Context, s statement, read func(pgx.Rows) error, args ...any) error {
	if err := db.health.Err(); err != nil {
		return err
	}
	err := db.withConn(ctx, cmp.Or(s.timeout, db.timeout), func(ctx context.Context, conn *pgx.Conn) error {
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
	if !errors.Is(ctx.Err(), context.Canceled) {
		db.report(ctx, s, err)
	}
	return err
}

// report passes the result of a statement to the circuit breaker. If the server refuses
// inserts, for example with a full disk, other statements do not end the outage.
func (db *database) report(ctx context.Context, s statement, err error) {
	failed := err != nil && !isLockTimeout(err)
	db.mu.Lock()
	if failed {
		db.lastFailure = time.Now()
	} else {
		db.lastReply = time.Now()
	}
	if s.inserts {
		db.refusesInserts = failed && sqlState(err) != ""
	}
	works := !db.refusesInserts
	db.mu.Unlock()
	if failed {
		db.health.Failed(ctx, err)
	} else if works {
		db.health.Succeeded(ctx)
	}
}

// responsiveSince reports whether a statement has succeeded recently, and none has failed
// since start. It distinguishes overload from an outage.
func (db *database) responsiveSince(start time.Time) bool {
	db.mu.Lock()
	defer db.mu.Unlock()
	return db.lastFailure.Before(start) && time.Since(db.lastReply) < db.timeout/2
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
