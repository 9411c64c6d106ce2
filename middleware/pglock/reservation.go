package pglock

import (
	"context"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
)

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

	// The TTL is the pause. The statement also ends the reservation of a newer ticket.
	unreserveSQL = `
UPDATE %[1]s SET fence = 0, expires_at = now() + ($3::bigint[])[array_position($1::bytea[], id)] * interval '1 microsecond'
WHERE id = ANY (ARRAY(
	SELECT id FROM %[1]s WHERE id = ANY ($1) AND fence >= ($2::bigint[])[array_position($1, id)]
	ORDER BY id FOR NO KEY UPDATE
)) RETURNING id`
)

var _ lockcore.FairBackend = (*backend)(nil)

func reservationID(key string) []byte { return append(lockID(key), 0) }

// reserve follows an attempt that found the key busy, and returns that attempt's error.
func (b *backend) reserve(ctx context.Context, c lockcore.Claim) error {
	if c.Ticket == 0 {
		return lock.ErrBusy
	}
	c.TTL = b.config.backoff.ReservationTTL(c)
	ids, _ := b.reserves.do(ctx, c) // if an error persists, the next attempt reports it
	id := reservationID(c.Key)
	if slices.ContainsFunc(ids, func(other []byte) bool { return slices.Equal(id, other) }) {
		return lockcore.ErrReserved
	}
	return lock.ErrBusy
}

// useReservation follows a grant.
func (b *backend) useReservation(ctx context.Context, c lockcore.Claim) {
	if c.Ticket != 0 {
		c.TTL = lockcore.ReservationPause
		_, _ = b.unreserves.do(ctx, c) // if this fails, the reservation expires
	}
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
			ids, tickets, ttls = append(ids, reservationID(c.Key)), append(tickets, int64(c.Ticket)), append(ttls, c.TTL.Microseconds())
		}
		return collect(ctx, t.db, s, pgx.RowTo[[]byte], ids, tickets, ttls)
	}
}
