package pglog

import (
	"context"
	"fmt"

	"github.com/reqlock/reqlock/middleware/agent/internal/chatlog"
)

const findSQL = `
SELECT owner, id, title, status, updated_at FROM reqlock_chats
WHERE agent || ':' || status = $1 || ':' || $2 AND updated_at >= $3 AND (updated_at, owner, id) > ($3, $4, $5)
ORDER BY updated_at, owner, id LIMIT $6`

func (s *store) Find(ctx context.Context, agent, status string, after chatlog.Found, limit int) ([]chatlog.Found, error) {
	if err := s.checkIndex(ctx); err != nil {
		return nil, err
	}
	return collect[chatlog.Found](ctx, s, findSQL, agent, status, after.Updated, after.User, after.ID, limit)
}

// A failed CREATE INDEX CONCURRENTLY leaves an invalid index.
const indexSQL = `SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass($1)`

// checkIndex fails until the second migration is applied, because Find would scan the table.
func (s *store) checkIndex(ctx context.Context) error {
	if s.indexed.Load() {
		return nil
	}

	name := s.tables.Replace("reqlock_chats_by_status")
	found, err := collect[struct{ Valid bool }](ctx, s, indexSQL, name)
	if err != nil {
		return err
	}
	if len(found) == 0 {
		return fmt.Errorf("%w: run pglog.Migrate as the owner of the tables, or apply 0002_statuses.up.sql", chatlog.ErrNoIndex)
	}
	if !found[0].Valid { // The migration would skip this index, because it exists.
		return fmt.Errorf("%w, because its build has not finished: if that has failed, run REINDEX INDEX CONCURRENTLY %s", chatlog.ErrNoIndex, name)
	}
	s.indexed.Store(true)
	return nil
}
