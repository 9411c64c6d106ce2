package pglock

import (
	"context"
	"sync/atomic"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/singleflight"
)

const findSchemaSQL = `SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = $1::text::regclass`

// A schemaName is the schema of a Store's tables. Statements in the application's transaction
// must name it, because that transaction can have another search_path, for example a tenant's.
type schemaName struct {
	db      *database
	quoted  atomic.Pointer[string] // nil until the schema is known
	lookups singleflight.Group
}

func newSchemaName(db *database, c config) *schemaName {
	s := &schemaName{db: db}
	if c.schema != "" {
		s.quoted.Store(new(pgx.Identifier{c.schema}.Sanitize()))
	}
	return s
}

// get returns the name for use in SQL. Without WithSchema, the first call looks it up on a
// connection of the Store.
func (s *schemaName) get(ctx context.Context) (string, error) {
	if quoted := s.quoted.Load(); quoted != nil {
		return *quoted, nil
	}
	quoted, err, _ := s.lookups.Do("", func() (any, error) {
		found, err := collect(context.WithoutCancel(ctx), s.db, statement{settings: byIndex, sql: findSchemaSQL}, pgx.RowTo[string], "reqlock_records")
		if err != nil {
			return "", err
		}
		if len(found) == 0 {
			return "", pgx.ErrNoRows
		}
		s.quoted.Store(&found[0])
		return found[0], nil
	})
	return quoted.(string), err
}
