package pglock

import (
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/internal/lockcore/listing"
	"github.com/reqlock/reqlock/middleware/lock"
)

// In these statements, %[1]s is the table. The parameters are arrays with one element
// per claim: $1 has the IDs, $2 the tokens, $3 the TTLs in microseconds, $4 the keys and
// $5 the tickets.
// Every statement locks keys before reservations, and each kind in the order of their IDs, so
// batches cannot deadlock.
const (
	// The first WHERE clause respects reservations and avoids a write for a busy key. The
	// clause of ON CONFLICT decides whether the key is free.
	// Both accept the claim's own token, so that the statement can be repeated.
	//
	// A handler's transaction pins its row with FOR KEY SHARE when it saves a response.
	// SKIP LOCKED keeps the key busy until that transaction ends. It skips for no other
	// reason, because ON CONFLICT has already waited for all other writers.
	acquireSQL = `
INSERT INTO %[1]s AS l (id, key, token, fence, acquired_at, expires_at)
SELECT id, key, token, extract(epoch FROM now()) * 1000000, now(), now() + ttl * interval '1 microsecond'
FROM unnest($1::bytea[], $2::text[], $3::bigint[], $4::bytea[], $5::bigint[]) AS claim (id, token, ttl, key, ticket)
WHERE id <> ALL (ARRAY(SELECT id FROM %[1]s WHERE id = ANY ($1) AND token <> ALL ($2) AND expires_at > now()))
	AND (SELECT fence > 0 AND expires_at > now() AND ticket NOT BETWEEN 1 AND fence
			AND NOT EXISTS (SELECT FROM %[1]s WHERE id = claim.id AND token = claim.token)
		FROM %[1]s WHERE id = claim.id || decode('00', 'hex')) IS NOT TRUE
ORDER BY id
ON CONFLICT (id) DO UPDATE SET
	token = excluded.token,
	fence = greatest(l.fence + 1, excluded.fence),
	acquired_at = excluded.acquired_at,
	expires_at = excluded.expires_at,
	took_over = (l.token <> excluded.token) IS TRUE,
	interrupted = false,
	contended = false
WHERE CASE WHEN l.token IS NULL OR l.expires_at <= now() OR l.token = excluded.token
	THEN EXISTS (SELECT FROM %[1]s WHERE id = l.id FOR UPDATE SKIP LOCKED) END
RETURNING token, fence, took_over`

	// acquireReservedSQL also ends the reservation of each granted key, and starts the pause. $6 has
	// the IDs of the reservations, and $7 the pauses in microseconds. PostgreSQL builds the arrays
	// first, so the statement has locked all of its keys when it locks a reservation.
	acquireReservedSQL = `
WITH granted AS (` + acquireSQL + `
), used AS (
	SELECT id FROM %[1]s
	WHERE id = ANY (ARRAY(SELECT ($6::bytea[])[array_position($2, token)] FROM granted))
		AND ($5::bigint[])[array_position($6, id)] BETWEEN 1 AND fence
	ORDER BY id FOR NO KEY UPDATE
), ended AS (
	UPDATE %[1]s SET fence = 0, expires_at = now() + ($7::bigint[])[array_position($6, id)] * interval '1 microsecond'
	WHERE id = ANY (ARRAY(SELECT id FROM used))
)
SELECT token, fence, took_over FROM granted`

	// heldRows locks the rows that the claims hold. A token is unique across all keys.
	heldRows = `
WITH held AS (
	SELECT id, token FROM %[1]s
	WHERE id = ANY ($1::bytea[]) AND token = ANY ($2::text[]) AND expires_at > now()
	ORDER BY id FOR NO KEY UPDATE
)`
	whereHeld = ` WHERE id = ANY (ARRAY(SELECT id FROM held)) `

	// greatest keeps a delayed renewal from shortening the lease.
	extendSQL = heldRows + `
UPDATE %[1]s SET expires_at = greatest(expires_at,
	now() + ($3::bigint[])[array_position($2::text[], token)] * interval '1 microsecond')` + whereHeld + `RETURNING token`

	// NOTIFY takes a server-wide lock, so only a contended key uses it.
	releaseSQL = heldRows + `, released AS (
	UPDATE %[1]s SET token = NULL` + whereHeld + `
	RETURNING CASE WHEN contended THEN pg_notify('` + channel + `', encode(id, 'hex')) END
)
SELECT token FROM held`

	contendSQL   = heldRows + ` UPDATE %[1]s SET contended = true` + whereHeld + `RETURNING token`
	interruptSQL = heldRows + ` UPDATE %[1]s SET interrupted = true` + whereHeld + `RETURNING token`

	readSQL = `
SELECT id, token, fence, interrupted, contended,
	(extract(epoch FROM clock_timestamp() - acquired_at) * 1000000)::bigint,
	(extract(epoch FROM expires_at - clock_timestamp()) * 1000000)::bigint
FROM %[1]s WHERE id = ANY ($1::bytea[]) AND token IS NOT NULL AND expires_at > now()`
)

// A lockTable runs statements on the table reqlock_locks. The methods that return
// strings return the tokens of the claims that held their keys.
type lockTable struct {
	db   *database
	name string
}

// A grant is the result of a successful attempt.
type grant struct {
	fence    uint64
	tookOver bool // whether the previous lease expired without a release
}

// A lockRow is the state of a key. The zero value is a free key.
type lockRow struct {
	listing.Holder
	interrupted, contended bool
}

func lockID(key string) []byte {
	sum := sha256.Sum256([]byte(key))
	return sum[:]
}

func (t lockTable) statement(settings, sql string) statement {
	return statement{settings: settings, sql: fmt.Sprintf(sql, t.name)}
}

// scanStatement returns a statement that can read the whole table.
func (t lockTable) scanStatement(settings, sql string) statement {
	s := t.statement(settings, sql)
	s.timeout = t.db.scanTimeout()
	return s
}

// acquire returns the grants by token.
func (t lockTable) acquire(ctx context.Context, claims []lockcore.Claim) (grants map[string]grant, err error) {
	s, args := t.acquireStatement(claims)
	err = t.db.query(ctx, s, func(rows pgx.Rows) error {
		grants = make(map[string]grant, len(claims))
		var token string
		var g grant
		_, err := pgx.ForEachRow(rows, []any{&token, &g.fence, &g.tookOver}, func() error {
			grants[token] = g
			return nil
		})
		return err
	}, args...)
	return grants, err
}

// acquireStatement returns the statement that acquires the claims, and its arguments. It selects
// the simpler statement if no claim can have a reservation.
func (t lockTable) acquireStatement(claims []lockcore.Claim) (_ statement, args []any) {
	ids, tokens, ttls := claimArrays(claims)
	keys := make([][]byte, len(claims))
	tickets := make([]int64, len(claims))
	for i, c := range claims {
		keys[i] = []byte(c.Key)
		tickets[i] = int64(c.Ticket)
	}

	sql := acquireSQL
	args = []any{ids, tokens, ttls, keys, tickets}
	if anyTicket := slices.Max(tickets) > 0; anyTicket {
		reservationIDs, pauses := pauseArrays(claims)
		sql = acquireReservedSQL
		args = append(args, reservationIDs, pauses)
	}

	s := t.statement(byIndex+","+durable, sql)
	s.inserts = true
	return s, args
}

func (t lockTable) extend(ctx context.Context, claims []lockcore.Claim) ([]string, error) {
	s, args := t.extendStatement(claims)
	return t.db.collect(ctx, s, pgx.RowTo[string], args...)
}

func (t lockTable) extendStatement(claims []lockcore.Claim) (_ statement, args []any) {
	ids, tokens, ttls := claimArrays(claims)
	s := t.statement(byIndex+","+durable, extendSQL)
	// Even with a long timeout, a silent connection must leave time for another attempt.
	shortestTTL := time.Duration(slices.Min(ttls)) * time.Microsecond
	s.timeout = min(t.db.timeout, max(shortestTTL/3, lockcore.CallTimeout))
	return s, []any{ids, tokens, ttls}
}

// updater returns a function that runs sql without waiting for the disk. If a crash
// undoes a release, the key stays held until it expires. A crash cannot undo a release
// after the next acquire, because that commit flushes all earlier commits.
func (t lockTable) updater(sql string) func(context.Context, []lockcore.Claim) ([]string, error) {
	s := t.statement(byIndex+","+asynchronous, sql)
	return func(ctx context.Context, claims []lockcore.Claim) ([]string, error) {
		ids, tokens, _ := claimArrays(claims)
		return t.db.collect(ctx, s, pgx.RowTo[string], ids, tokens)
	}
}

// read returns the held keys among the keys of the claims, by ID.
func (t lockTable) read(ctx context.Context, claims []lockcore.Claim) (held map[string]lockRow, err error) {
	ids, _, _ := claimArrays(claims)
	err = t.db.query(ctx, t.statement(byIndex, readSQL), func(rows pgx.Rows) error {
		held = make(map[string]lockRow, len(claims))
		var id []byte
		var r lockRow
		var age, ttl int64
		_, err := pgx.ForEachRow(rows, []any{&id, &r.Token, &r.Fence, &r.interrupted, &r.contended, &age, &ttl}, func() error {
			r.Age = time.Duration(max(age, 0)) * time.Microsecond
			r.TTL = time.Duration(max(ttl, 0)) * time.Microsecond
			held[string(id)] = r
			return nil
		})
		return err
	}, ids)
	return held, err
}

func claimArrays(claims []lockcore.Claim) (ids [][]byte, tokens []string, ttls []int64) {
	for _, c := range claims {
		ids = append(ids, lockID(c.Key))
		tokens = append(tokens, c.Token)
		ttls = append(ttls, c.TTL.Microseconds())
	}
	return ids, tokens, ttls
}

func pauseArrays(claims []lockcore.Claim) (reservationIDs [][]byte, pauses []int64) {
	for _, c := range claims {
		reservationIDs = append(reservationIDs, reservationID(c.Key))
		pauses = append(pauses, c.Pause.Microseconds())
	}
	return reservationIDs, pauses
}

// A reservation is a row of the lock table without a token, so all other statements treat
// it as a free key. Its ID is the lock's ID followed by a zero byte. Its fence is the
// ticket, or 0 while reservations are paused. See [lockcore.FairBackend] for the rules.
//
// $1 has the IDs of the reservations, $2 the tickets and $3 the TTLs in microseconds.
const (
	reserveSQL = `
INSERT INTO %[1]s AS r (id, key, fence, acquired_at, expires_at)
SELECT id, '', ticket, now(), now() + ttl * interval '1 microsecond'
FROM unnest($1::bytea[], $2::bigint[], $3::bigint[]) AS claim (id, ticket, ttl)
ORDER BY id
ON CONFLICT (id) DO UPDATE SET fence = excluded.fence, expires_at = excluded.expires_at
WHERE r.expires_at <= now() OR excluded.fence <= r.fence
RETURNING id`

	// The TTL is 0. The statement also ends the reservation of a newer ticket.
	unreserveSQL = `
UPDATE %[1]s SET fence = 0, expires_at = now() + ($3::bigint[])[array_position($1::bytea[], id)] * interval '1 microsecond'
WHERE id = ANY (ARRAY(
	SELECT id FROM %[1]s WHERE id = ANY ($1) AND fence >= ($2::bigint[])[array_position($1, id)]
	ORDER BY id FOR NO KEY UPDATE
)) RETURNING id`
)

var _ lockcore.FairBackend = (*backend)(nil)

func reservationID(key string) []byte { return append(lockID(key), 0) }

func (b *backend) Reserve(ctx context.Context, c lockcore.Claim) bool {
	c.TTL = b.config.backoff.ReservationTTL(c)
	ids, _ := b.reserves.do(ctx, c) // if an error persists, the next attempt reports it
	id := reservationID(c.Key)
	return slices.ContainsFunc(ids, func(other []byte) bool { return slices.Equal(id, other) })
}

// reserveAfterAttempt follows an attempt that found the key busy, and returns that attempt's error.
func (b *backend) reserveAfterAttempt(ctx context.Context, c lockcore.Claim) error {
	if c.Ticket != 0 && b.Reserve(ctx, c) {
		return lockcore.ErrReserved
	}
	return lock.ErrBusy
}

func (b *backend) Unreserve(ctx context.Context, key string, ticket lockcore.Ticket) error {
	_, err := b.unreserves.do(ctx, lockcore.Claim{Key: key, Ticket: ticket})
	return err
}

// reservationWriter returns a function that runs sql without waiting for the disk.
func (t lockTable) reservationWriter(sql string) func(context.Context, []lockcore.Claim) ([][]byte, error) {
	s := t.statement(byIndex+","+asynchronous, sql)
	return func(ctx context.Context, claims []lockcore.Claim) ([][]byte, error) {
		var ids [][]byte
		var tickets, ttls []int64
		for _, c := range claims {
			ids = append(ids, reservationID(c.Key))
			tickets = append(tickets, int64(c.Ticket))
			ttls = append(ttls, c.TTL.Microseconds())
		}
		return t.db.collect(ctx, s, pgx.RowTo[[]byte], ids, tickets, ttls)
	}
}
