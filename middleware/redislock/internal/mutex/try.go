package mutex

import (
	"context"

	"github.com/reqlock/reqlock/middleware/lock"
)

// sharedTry serves a call that does not wait. Calls that arrive before the command is
// built share it: at most one gets the lock, and the key is busy for the others. A later
// call sends its own command, because the shared reply could be older than that call.
func (l *Locker) sharedTry(ctx context.Context, key string, o lock.Options) (*lease, error) {
	for {
		var ls *lease // set only for the call that sends the command
		_, err, _ := l.tries.Do(key, func() (any, error) {
			ls = l.newLease(key, o)
			err := ls.acquire(ctx, o)
			if err != nil && ctx.Err() != nil {
				return nil, errLeft
			}
			return nil, err
		})
		switch {
		case ls == nil && err == nil:
			return nil, l.busyError(queueKey{key: key})
		case err != errLeft || ctx.Err() != nil:
			return ls, err
		}
	}
}

// try sends one acquire, which neither joins nor overtakes the queue in Redis.
func (ls *lease) try(ctx context.Context) error {
	r, err := ls.locker.backend.acquire(ctx, ls, ls.locker.env.Timeouts.Call)
	switch {
	case err != nil:
	case r.code == granted:
		return ls.hold(ctx, r)
	case r.inGrace:
		err = r.graceError()
	case r.code == sameWork:
		err = &lock.SameError{Run: r.sameRun}
	default:
		err = ls.locker.busyError(ls.queueKey)
	}
	ls.fail(err)
	return err
}

func (l *Locker) busyError(key queueKey) error {
	return &lock.BusyError{Err: lock.ErrBusy, Ahead: max(1, l.local.Ahead(key))}
}
