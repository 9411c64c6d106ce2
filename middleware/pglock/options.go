package pglock

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
)

// maxIdentifier is the length in bytes at which PostgreSQL truncates a name.
const maxIdentifier = 63

// An Option configures [New], [NewStore] or [Migrate]. If an option is repeated, the last
// one applies.
type Option func(*config) error

type config struct {
	schema     string // empty if search_path decides
	backoff    lockcore.Backoff
	timeout    time.Duration
	storeConns int
	observer   lock.Observer
}

func newConfig(opts []Option) (config, error) {
	c := config{
		backoff:    lockcore.Backoff{Min: 10 * time.Millisecond, Max: 200 * time.Millisecond},
		timeout:    lockcore.CallTimeout,
		storeConns: 4,
		observer:   lock.LogTo(nil),
	}
	var errs []error
	for i, opt := range opts {
		if opt == nil {
			errs = append(errs, fmt.Errorf("pglock: option %d of %d is nil", i+1, len(opts)))
			continue
		}
		errs = append(errs, opt(&c))
	}
	return c, errors.Join(errs...)
}

// table returns the name of a table for use in SQL.
func (c config) table(name string) string {
	if c.schema == "" {
		return name
	}
	return pgx.Identifier{c.schema, name}.Sanitize()
}

// WithSchema sets the schema of the tables. The name is case-sensitive, and [Migrate]
// creates the schema if necessary. By default, the connection's search_path decides.
// Lockers with different schemas do not exclude each other.
func WithSchema(name string) Option {
	return func(c *config) error {
		if name == "" || len(name) > maxIdentifier || strings.ContainsRune(name, 0) {
			return fmt.Errorf("pglock: WithSchema(%q): the name must have 1 to %d bytes and no NUL", name, maxIdentifier)
		}
		c.schema = name
		return nil
	}
}

// WithBackoff sets the shortest and the longest pause between two attempts on a key that
// another process holds. The pause is random and doubles with each attempt. The defaults
// are 10 ms and 200 ms. On a direct connection, a release ends the pause immediately.
func WithBackoff(min, max time.Duration) Option {
	return func(c *config) error {
		if min < time.Millisecond || max < min {
			return fmt.Errorf("pglock: WithBackoff(%v, %v): min must be at least 1ms, and max at least min", min, max)
		}
		c.backoff = lockcore.Backoff{Min: min, Max: max}
		return nil
	}
}

// WithTimeout sets how long one call of a [Locker] or a [Store] waits for PostgreSQL before
// it returns [lock.ErrUnavailable]. The default is 750 ms. A longer timeout suits a distant
// server or a busy machine, but an outage is then detected later.
func WithTimeout(d time.Duration) Option {
	return func(c *config) error {
		c.timeout = d
		return lockcore.CheckTimeout("pglock", d)
	}
}

// WithStoreConns sets the number of connections that a [Store] can open, from 2 to 1000. The
// default is 4. One of them is reserved for the results of finished handlers. Concurrent calls
// share statements, so more connections mainly help with large responses or a distant server.
func WithStoreConns(n int) Option {
	return func(c *config) error {
		if n < 2 || n > 1000 {
			return fmt.Errorf("pglock: WithStoreConns(%d): the number must be from 2 to 1000", n)
		}
		c.storeConns = n
		return nil
	}
}

// WithObserver sets the receiver of [lock.Lost], [lock.Expired], [lock.BackendFailed]
// and [lock.BackendRecovered]. It replaces the default, lock.LogTo(nil).
func WithObserver(o lock.Observer) Option {
	return func(c *config) error {
		if o == nil {
			return errors.New("pglock: WithObserver: the observer is nil")
		}
		c.observer = o
		return nil
	}
}
