package pglock

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/reqlock/reqlock/middleware/records"
)

// reclaimSQL turns a written record with the data $3 into a claim.
const reclaimSQL = `
UPDATE %s SET state = 'claimed', fence = $2, expires_at = now() + $4::bigint * interval '1 microsecond'
WHERE id = $1 AND state = 'written' AND data = $3
RETURNING true`

var _ records.Reclaimer = (*Store)(nil)

// Reclaim implements [records.Reclaimer].
func (s *Store) Reclaim(ctx context.Context, id records.ID, c records.Claim) (*records.Record, error) {
	update := statement{settings: byIndex + "," + durable, sql: fmt.Sprintf(reclaimSQL, s.table.name)}
	updated, err := collect(ctx, s.table.db, update, pgx.RowTo[bool], recordID(id), int64(c.Fence), []byte(c.Data), c.Keep.Microseconds())
	switch {
	case err != nil:
		return nil, storeError(ctx, err)
	case len(updated) > 0:
		return nil, nil
	}
	return s.Claim(ctx, id, c)
}
