package pglock

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
)

const (
	storeConns = 4

	// maxFailedDrops limits the drops that wait for a retry. Further claims stay until they expire.
	maxFailedDrops = 1024
	dropRetryPause = 250 * time.Millisecond
)

var (
	errClaimRefused = errors.New("the claim was dropped")
	errStoreBusy    = fmt.Errorf("pglock: %w: all connections of the Store are in use", lock.ErrBusy)
	errStoreSilent  = fmt.Errorf("pglock: %w: no call of the Store has succeeded in time", lock.ErrUnavailable)
)

// A Store keeps the records of package replay in PostgreSQL. Create one per process, and
// pass it to replay.NewWithStore. Its methods are safe for concurrent use. See
// https://github.com/reqlock/reqlock/blob/main/docs/transactions.md.
type Store struct {
	table       recordTable
	lockTable   string
	slots       chan struct{} // one element per running call
	replies     atomic.Uint64 // number of calls that did not meet an outage
	failedDrops chan failedDrop
	workers     *workers
}

var _ records.Store = (*Store)(nil)

type failedDrop struct {
	id    records.ID
	fence uint64
}

// NewStore returns a Store for the database of pool. Like [New], it opens up to four
// connections of its own and does not wait for them, so handlers that exhaust the pool
// cannot prevent a response from being recorded.
//
// Only [WithSchema], [WithTimeout] and [WithObserver] apply. If the guard uses a [Locker], both must have
// the same schema.
func NewStore(pool *pgxpool.Pool, opts ...Option) (*Store, error) {
	c, err := newConfig(opts)
	if pool == nil {
		err = errors.Join(err, errNilPool)
	}
	if err != nil {
		return nil, err
	}
	db, err := newDatabase(pool, storeConns, c)
	if err != nil {
		return nil, err
	}
	s := &Store{
		table:       recordTable{db: db, name: c.table("reqlock_records")},
		lockTable:   c.table("reqlock_locks"),
		slots:       make(chan struct{}, storeConns),
		failedDrops: make(chan failedDrop, maxFailedDrops),
		workers:     newWorkers(),
	}
	s.workers.start(s.retryDrops)
	s.workers.start(func(ctx context.Context) { sweepPeriodically(ctx, s.table.deleteExpired) })
	return s, nil
}

// Close closes the Store's connections, but not the pool that was passed to [NewStore].
// Call it after http.Server.Shutdown. Close can be called repeatedly and always returns nil.
func (s *Store) Close() error {
	s.workers.stop()
	s.table.db.close()
	return nil
}

// Get implements [records.Store].
func (s *Store) Get(ctx context.Context, id records.ID) (found *records.Record, err error) {
	err = s.call(ctx, func(ctx context.Context) (err error) {
		found, err = s.table.get(ctx, id)
		return err
	})
	return found, err
}

// Claim implements [records.Store].
func (s *Store) Claim(ctx context.Context, id records.ID, c records.Claim) (found *records.Record, err error) {
	err = s.call(ctx, func(ctx context.Context) error {
		stored, err := s.table.put(ctx, id, stateClaimed, c)
		if stored || err != nil {
			return err
		}
		if found, err = s.table.get(ctx, id); found == nil && err == nil {
			return errClaimRefused
		}
		return err
	})
	return found, err
}

// Write implements [records.Store].
func (s *Store) Write(ctx context.Context, id records.ID, fence uint64, data string, keep time.Duration) (written bool, err error) {
	err = s.call(ctx, func(ctx context.Context) (err error) {
		written, err = s.table.put(ctx, id, stateWritten, records.Claim{Fence: fence, Data: data, Keep: keep})
		return err
	})
	return written, err
}

// Drop implements [records.Store]. After an error, it continues in the background.
func (s *Store) Drop(ctx context.Context, id records.ID, fence uint64) error {
	err := s.call(ctx, func(ctx context.Context) error {
		_, err := s.table.put(ctx, id, stateDropped, records.Claim{Fence: fence, Keep: droppedLifetime})
		return err
	})
	if err != nil {
		select {
		case s.failedDrops <- failedDrop{id, fence}:
		default:
		}
	}
	return err
}

// call runs f when a connection is free, and classifies the error. Waiting here instead
// of in the pool keeps a burst of requests from counting as an outage.
func (s *Store) call(ctx context.Context, f func(context.Context) error) error {
	replies := s.replies.Load()
	select {
	case s.slots <- struct{}{}:
		defer func() { <-s.slots }()
	case <-time.After(s.table.db.timeout):
		if s.replies.Load() == replies {
			return errStoreSilent
		}
		return errStoreBusy
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	// pgx closes the connection of a cancelled statement.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), s.table.db.timeout)
	defer cancel()
	switch err := f(ctx); {
	case err == nil:
		s.replies.Add(1)
		return nil
	case isLockTimeout(err):
		s.replies.Add(1)
		return fmt.Errorf("pglock: %w: an open transaction has saved the record: %w", lock.ErrBusy, err)
	default:
		return fmt.Errorf("pglock: %w: %w", lock.ErrUnavailable, err)
	}
}

func (s *Store) retryDrops(ctx context.Context) {
	for ctx.Err() == nil {
		select {
		case d := <-s.failedDrops:
			if s.Drop(ctx, d.id, d.fence) != nil { // Drop has queued it again.
				lockcore.Sleep(ctx, dropRetryPause)
			}
		case <-ctx.Done():
		}
	}
}
