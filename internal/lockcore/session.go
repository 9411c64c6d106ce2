package lockcore

import (
	"context"
	"errors"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// A SessionBackend is a [Backend] whose claims last as long as a session, and
// can wait in the store. If Acquire returns [lock.ErrBusy] for a claim with
// Waits, the claim keeps its queue position. The Locker then repeats Acquire
// with the same token, until it succeeds or the claim is released.
type SessionBackend interface {
	Backend

	// TTL replaces Options.TTL. It returns how long the session is certain to
	// last after the start of a successful Acquire or Extend.
	TTL() time.Duration

	// Abandon removes the claim in the background. It must not block, and must
	// not give up, because no TTL frees the key.
	Abandon(c Claim)
}

// withdraw removes the claim of a contender that has stopped waiting with the
// given error. It returns the error for the caller.
func (l *Locker) withdraw(ctx context.Context, claim Claim, cause error) error {
	if errors.Is(cause, lock.ErrUnavailable) {
		l.sessions.Abandon(claim)
		return cause
	}
	ctx, cancel := l.callContext(ctx)
	defer cancel()
	if err := l.backend.Release(ctx, claim); err != nil && !errors.Is(err, lock.ErrLost) {
		l.sessions.Abandon(claim)
		return l.unavailable(err)
	}
	return cause
}
