package pglock

import (
	"context"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/lockcore"
)

const (
	// renewalPause lets renewals accumulate, so that many leases need few commits.
	renewalPause = 5 * time.Millisecond

	// reconnectPause follows a failure to connect, because the circuit breaker does not stop renewals.
	reconnectPause = 100 * time.Millisecond
)

// A renewal is the argument of a patient call of Extend.
type renewal struct {
	claim lockcore.Claim
	ended <-chan struct{} // closed when the caller has stopped waiting
}

// A renewer sends the patient renewals, one batch at a time.
type renewer struct {
	table lockTable

	// While the server is slow, the renewer keeps its connection. In the pool, the timeout of
	// another statement would close it, and a new one takes several round trips.
	conn *pgxpool.Conn

	closeOnce sync.Once
}

// extend returns the tokens of the claims that held their keys.
func (r *renewer) extend(ctx context.Context, batch []renewal) (tokens []string, err error) {
	claims := make([]lockcore.Claim, len(batch))
	for i, call := range batch {
		claims[i] = call.claim
	}
	s, args := r.table.extendStatement(claims)
	db, start := r.table.db, time.Now()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		defer cancel()
		r.awaitAbandoned(ctx, s.timeout, batch)
	}()

	if r.conn == nil {
		r.conn, err = db.pool.Acquire(ctx)
	}
	if err != nil {
		base.Sleep(ctx, reconnectPause)
	} else {
		err = s.run(ctx, r.conn.Conn(), func(rows pgx.Rows) (err error) {
			tokens, err = pgx.CollectRows(rows, pgx.RowTo[string])
			return err
		}, args...)
	}
	slow := time.Since(start) > s.timeout
	if err == nil && slow {
		return tokens, nil
	}
	// If the statement is slow, or another connection can cure its error, a further attempt decides
	// whether there is an outage.
	retry := r.release(err)
	if !slow && !retry && ctx.Err() == nil {
		db.report(ctx, s, db.describe(err))
	}
	return tokens, err
}

// awaitAbandoned waits until ctx is done, or the timeout has passed and no caller waits any longer.
func (r *renewer) awaitAbandoned(ctx context.Context, timeout time.Duration, batch []renewal) {
	wait, cancel := lag.WithTimeout(ctx, timeout)
	defer cancel()
	<-wait.Done()
	if wait.Err() == context.DeadlineExceeded {
		r.table.db.pool.Reset() // the next attempt must not take a silent connection
	}
	for _, call := range batch {
		select {
		case <-call.ended:
		case <-ctx.Done():
		}
	}
}

// release is [database.release] for the renewer's connection, if it has one.
func (r *renewer) release(err error) (retry bool) {
	conn := r.conn
	r.conn = nil
	return conn != nil && r.table.db.release(conn, err)
}

// close must be called after the workers have stopped.
func (r *renewer) close() { r.closeOnce.Do(func() { r.release(nil) }) }
