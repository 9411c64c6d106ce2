package once

import (
	"errors"
	"fmt"
	"time"

	"github.com/reqlock/reqlock/internal/stores"
	"github.com/reqlock/reqlock/middleware/lock"
)

// An Option configures a [Runner]. If an option is repeated, the last one applies.
type Option func(*config) error

type config struct {
	acquire       lock.Options
	store         lock.Locker
	observer      lock.Observer
	repeatable    bool
	transactional bool
}

// WithRepeatable declares that the function is safe to run again when its outcome is unknown. After
// a panic, a crash or a lost lease, the next call then runs it instead of returning
// [ErrOutcomeUnknown].
func WithRepeatable() Option {
	return func(c *config) error {
		c.repeatable = true
		return nil
	}
}

// WithTransactions declares that the function makes all its changes in one database transaction,
// and calls [Save] in that transaction. A missing result then proves that nothing was committed, so
// the outcome is never unknown. The records must be in a pglock Locker.
//
// If the function succeeds without Save, its result is stored as with [WithRepeatable], and the
// observer receives a warning.
func WithTransactions() Option {
	return func(c *config) error {
		c.transactional, c.repeatable = true, true
		return nil
	}
}

// WithWait sets how long [Do] waits for a concurrent call with the same ID before it returns
// [ErrInProgress]. The default, 0, does not wait.
func WithWait(d time.Duration) Option {
	return func(c *config) error {
		c.acquire.Wait = d
		return check("WithWait", lock.Options{Wait: d})
	}
}

// WithTTL sets how long an ID stays in progress after its process has died. The default, 0, means
// [lock.DefaultTTL]. The lease is renewed, so the TTL does not limit the function.
func WithTTL(d time.Duration) Option {
	return func(c *config) error {
		c.acquire.TTL = d
		return check("WithTTL", lock.Options{TTL: d})
	}
}

// WithStore keeps the records in the store of another Locker. zklock cannot store records, so it
// needs this option.
func WithStore(l lock.Locker) Option {
	return func(c *config) error {
		if stores.IsNil(l) {
			return fmt.Errorf("WithStore: %w", stores.ErrNilLocker)
		}
		c.store = l
		return nil
	}
}

// WithObserver sets the function that receives [lock.Denied] for each unknown outcome, and
// [lock.Degraded] and [lock.Unprotected] for problems. The default is [lock.LogTo] with
// slog.Default.
func WithObserver(observer lock.Observer) Option {
	return func(c *config) error {
		if c.observer = observer; observer == nil {
			return errors.New("WithObserver: the observer is nil")
		}
		return nil
	}
}

func check(option string, o lock.Options) error {
	if err := o.Check(); err != nil {
		return fmt.Errorf("%s: %w", option, err)
	}
	return nil
}
