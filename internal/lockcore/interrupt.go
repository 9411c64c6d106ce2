package lockcore

import (
	"context"
	"fmt"

	"github.com/reqlock/reqlock/middleware/lock"
)

// Interrupt implements [lock.Locker].
func (l *Locker) Interrupt(ctx context.Context, key string) (bool, error) {
	if key == "" {
		return false, fmt.Errorf("%s: interrupt: the key is empty", l.config.Name)
	}
	if ls := l.localLease(key); ls != nil {
		ls.cancel(lock.ErrInterrupted)
		return true, nil
	}

	if ctx.Err() != nil {
		return false, context.Cause(ctx)
	}
	if err := l.checkAvailable(); err != nil {
		return false, err
	}

	ctx, cancel := l.callContext(ctx)
	defer cancel()
	token, err := l.backend.Holder(ctx, key)
	if err == nil && token != "" {
		err = l.backend.Interrupt(ctx, key, token)
	}
	if err != nil {
		return false, l.unavailable(err)
	}
	return token != "", nil
}

// localLease returns the lease of this process on key, or nil. A lease that has ended does not
// count, because another process can hold the key before the reply to its release arrives.
func (l *Locker) localLease(key string) *lease {
	if head, ok := l.queue.Head(key); ok {
		if ls := head.lease.Load(); ls != nil && ls.Ended() == nil {
			return ls
		}
	}
	return nil
}

// interruptLocalHolder applies Options.Interrupt for a caller that has just
// joined the queue. Later holders check the queue when they acquire the key.
func (l *Locker) interruptLocalHolder(c *caller) {
	if !c.interrupts() {
		return
	}
	if ls := l.localLease(c.key); ls != nil && ls.caller.yieldsTo(c) {
		ls.cancel(lock.ErrInterrupted)
	}
}

// interruptRemoteHolder applies Options.Interrupt for the contender c and the
// callers behind it. Such callers have no order between processes, so the
// holder can be newer than c. In that case c gets [lock.ErrInterrupted].
func (l *Locker) interruptRemoteHolder(ctx context.Context, c *caller) error {
	if !c.interrupts() && !c.turn.AnyBehind((*caller).interrupts) {
		return nil
	}

	ctx, cancel := l.callContext(ctx)
	defer cancel()
	token, err := l.backend.Holder(ctx, c.key)
	if err != nil {
		return l.unavailable(err)
	}
	if token == "" || token == c.queued.Token {
		return nil
	}

	holder := parseIntent(token)
	competes := func(w *caller) bool { return w.interrupts() && !w.intent.sameWork(holder) }
	replaces := func(w *caller) bool { return competes(w) && w.intent.arrived >= holder.arrived }
	switch {
	case replaces(c), c.turn.AnyBehind(replaces):
		if err := l.backend.Interrupt(ctx, c.key, token); err != nil {
			return l.unavailable(err)
		}
	case competes(c):
		return lock.ErrInterrupted
	}
	return nil
}
