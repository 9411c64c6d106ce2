package pglock

import (
	"context"
	"encoding/hex"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"golang.org/x/sync/semaphore"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A backend implements [lockcore.Backend]. Each kind of statement has its own batcher,
// so a burst of requests cannot queue in front of the renewals.
type backend struct {
	config   config
	table    lockTable
	listener *listener
	renewer  *renewer
	scans    *semaphore.Weighted // the limit of one connection for scans of the whole table

	renewals                                *batcher[renewal, []string] // the patient calls of Extend
	acquires                                *batcher[lockcore.Claim, map[string]grant]
	reads                                   *batcher[lockcore.Claim, map[string]lockRow]
	extends, releases, contends, interrupts *batcher[lockcore.Claim, []string]
	reserves, unreserves                    *batcher[lockcore.Claim, [][]byte]
}

// startBackend returns a backend whose batchers, listener and sweeps run on w.
func startBackend(w *workers, db *database, c config) (*backend, error) {
	table := lockTable{db: db, name: c.table("reqlock_locks")}
	renewer, err := newRenewer(table)
	if err != nil {
		return nil, err
	}

	b := &backend{
		renewer:    renewer,
		renewals:   startBatcher(w, db, newGate(1).paced(renewalPause), renewer.extend),
		config:     c,
		table:      table,
		listener:   newListener(db),
		scans:      semaphore.NewWeighted(1),
		acquires:   startBatcher(w, db, newGate(1), table.acquire),
		reads:      startBatcher(w, db, newGate(1), table.read),
		extends:    startBatcher(w, db, newGate(1).paced(renewalPause), table.extend),
		releases:   startBatcher(w, db, newGate(1), table.updater(releaseSQL)),
		contends:   startBatcher(w, db, newGate(1), table.updater(contendSQL)),
		interrupts: startBatcher(w, db, newGate(1), table.updater(interruptSQL)),
		reserves:   startBatcher(w, db, newGate(1), table.reservationWriter(reserveSQL)),
		unreserves: startBatcher(w, db, newGate(1), table.reservationWriter(unreserveSQL)),
	}

	w.start(renewer.connectEarly)
	w.start(b.listener.run)
	w.start(func(ctx context.Context) { sweepPeriodically(ctx, b.expireLeases) })
	w.start(func(ctx context.Context) { sweepPeriodically(ctx, b.deleteFreeRows) })
	return b, nil
}

func (b *backend) Acquire(ctx context.Context, c lockcore.Claim) (uint64, error) {
	grants, err := b.acquires.do(ctx, c)
	if err != nil {
		return 0, err
	}
	g, granted := grants[c.Token]
	if !granted {
		return 0, b.reserveAfterAttempt(ctx, c)
	}

	base.TrySend(b.renewer.granted, struct{}{})
	if g.tookOver {
		base.Notify(ctx, b.config.observer, lock.Expired{Name: c.Key})
	}
	return g.fence, nil
}

// Wait returns after a notification or the backoff. The backoff covers expired leases
// and connections that cannot receive notifications.
func (b *backend) Wait(ctx context.Context, key string, step int, last time.Time) {
	if ctx.Err() != nil {
		return
	}
	released, listening := b.listener.subscribe(key)
	defer b.listener.unsubscribe(key)
	delay := b.config.backoff.Delay(step)
	if listening {
		// If the error persists, the next attempt reports it.
		if held, err := b.requestNotification(ctx, key); err == nil && !held {
			// The key was just released, or a transaction still pins its row.
			delay = min(delay, time.Duration(step-1)*time.Millisecond)
		}
	}
	base.SleepOrWake(ctx, delay-time.Since(last), released)
}

// requestNotification marks the key as contended, and reports whether it is still held.
func (b *backend) requestNotification(ctx context.Context, key string) (held bool, err error) {
	row, err := b.read(ctx, key)
	if err != nil || row.Token == "" || row.contended {
		return row.contended, err
	}
	marked, err := b.contends.do(ctx, lockcore.Claim{Key: key, Token: row.Token})
	return slices.Contains(marked, row.Token), err
}

func (b *backend) Extend(ctx context.Context, c lockcore.Claim) error {
	var extended []string
	var err error
	if lockcore.IsPatient(ctx) {
		extended, err = b.renewals.do(ctx, renewal{c, ctx.Done()})
	} else {
		extended, err = b.extends.do(ctx, c)
	}
	if err != nil {
		return err
	}
	return b.checkHeld(ctx, extended, c)
}

func (b *backend) Release(ctx context.Context, c lockcore.Claim) error {
	released, err := b.releases.do(ctx, c)
	if err != nil {
		return err
	}
	return b.checkHeld(ctx, released, c)
}

// checkHeld returns the cause of the loss if the token of c was not updated.
func (b *backend) checkHeld(ctx context.Context, updated []string, c lockcore.Claim) error {
	if slices.Contains(updated, c.Token) {
		return nil
	}
	if holder, err := b.Holder(ctx, c.Key); err == nil && holder != "" {
		return lock.ErrStolen
	}
	return lock.ErrExpired
}

func (b *backend) Holder(ctx context.Context, key string) (string, error) {
	row, err := b.read(ctx, key)
	return row.Token, err
}

func (b *backend) Interrupt(ctx context.Context, key, token string) error {
	_, err := b.interrupts.do(ctx, lockcore.Claim{Key: key, Token: token})
	return err
}

func (b *backend) Interrupted(ctx context.Context, c lockcore.Claim) (bool, error) {
	row, err := b.read(ctx, c.Key)
	return row.Token == c.Token && row.interrupted, err
}

func (b *backend) Err() error { return b.table.db.health.Err() }

func (b *backend) read(ctx context.Context, key string) (lockRow, error) {
	held, err := b.reads.do(ctx, lockcore.Claim{Key: key})
	return held[string(lockID(key))], err
}

// workers owns the background goroutines of a Locker or a Store.
type workers struct {
	lifetime context.Context
	cancel   context.CancelFunc
	running  sync.WaitGroup
}

func newWorkers() *workers {
	w := new(workers)
	w.lifetime, w.cancel = context.WithCancel(context.Background())
	return w
}

// start must not be called concurrently with stop, except by a worker.
func (w *workers) start(run func(context.Context)) { w.running.Go(func() { run(w.lifetime) }) }

func (w *workers) stop() {
	w.cancel()
	w.running.Wait()
}

const (
	// channel carries the hexadecimal IDs of released keys.
	channel = "reqlock"

	listenRetry = time.Second      // the longest pause before the listener reconnects
	listenIdle  = 15 * time.Second // the silence after which the listener checks its connection
)

var errPooler = errors.New("the connection goes through a pooler")

// A listener wakes waiting callers when another process releases their key. It connects
// when the first caller waits. Its failures only cause delays, because callers also poll.
type listener struct {
	db     *database
	needed chan struct{} // the signal that a caller waits

	mu        sync.Mutex
	listening bool
	waiters   map[string]chan struct{} // by payload; a key has at most one contender
}

func newListener(db *database) *listener {
	return &listener{db: db, needed: make(chan struct{}, 1), waiters: make(map[string]chan struct{})}
}

// subscribe returns a channel that receives a value when the key may be free.
func (l *listener) subscribe(key string) (released <-chan struct{}, listening bool) {
	base.TrySend(l.needed, struct{}{})
	payload := hex.EncodeToString(lockID(key))
	waiter := make(chan struct{}, 1)

	l.mu.Lock()
	defer l.mu.Unlock()
	l.waiters[payload] = waiter
	return waiter, l.listening
}

func (l *listener) unsubscribe(key string) {
	payload := hex.EncodeToString(lockID(key))
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.waiters, payload)
}

// run waits until notifications are needed, and then listens and reconnects until ctx is done. It
// gives up behind a connection pooler.
func (l *listener) run(ctx context.Context) {
	select {
	case <-l.needed:
	case <-ctx.Done():
		return
	}

	for {
		if err := l.listen(ctx); errors.Is(err, errPooler) {
			return
		}
		if !base.Sleep(ctx, base.Jitter(listenRetry)) {
			return
		}
	}
}

// listen delivers notifications until its connection fails.
func (l *listener) listen(ctx context.Context) error {
	pooled, err := l.db.pool.Acquire(ctx)
	if err != nil {
		return err
	}
	conn := pooled.Hijack()
	defer l.db.closeHijacked(conn)
	if err := sendListen(ctx, conn); err != nil {
		return err
	}
	l.setListening(true)
	defer l.setListening(false)
	for err == nil {
		if err = l.deliverNext(ctx, conn); pgconn.Timeout(err) {
			err = sendListen(ctx, conn)
		}
	}
	return err
}

// sendListen refuses to listen through a pooler, which would deliver the notifications
// to the next client of the session. A pooler announces a process ID of its own.
func sendListen(ctx context.Context, conn *pgx.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	var pid uint32
	if err := conn.QueryRow(ctx, "SELECT pg_backend_pid()").Scan(&pid); err != nil {
		return err
	}
	if pid != conn.PgConn().PID() {
		return errPooler
	}
	_, err := conn.Exec(ctx, "LISTEN "+channel)
	return err
}

func (l *listener) deliverNext(ctx context.Context, conn *pgx.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, listenIdle)
	defer cancel()
	notification, err := conn.WaitForNotification(ctx)
	if notification != nil {
		l.mu.Lock()
		defer l.mu.Unlock()
		base.TrySend(l.waiters[notification.Payload], struct{}{})
	}
	return err
}

// setListening also wakes all waiters, because they may have missed a release.
func (l *listener) setListening(listening bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.listening = listening
	for _, waiter := range l.waiters {
		base.TrySend(waiter, struct{}{})
	}
}
