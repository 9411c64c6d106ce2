package lockcore

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// leadAttempt makes the contender's attempt, which concurrent callers can share.
func (l *Locker) leadAttempt(ctx context.Context, c *caller) (ls *lease, err error) {
	if err := l.limiter.enter(ctx, max(time.Until(c.deadline), l.config.Timeout)); err != nil {
		return nil, cmp.Or(ctx.Err(), l.unavailable(err))
	}
	defer func() { l.limiter.leave(errors.Is(err, lock.ErrUnavailable)) }()

	// The call in flight can be one that shareAttempt started. Its result counts
	// only if it is an outage.
	for led := false; !led && !errors.Is(err, lock.ErrUnavailable); {
		_, err, _ = l.attempts.Do(c.key, func() (_ any, err error) {
			led = true
			abandoned := l.abandonedClaims(c.key)
			ls, err = l.attempt(ctx, c)
			if errors.Is(err, lock.ErrBusy) && l.releaseIfHolder(ctx, abandoned) {
				ls, err = l.attempt(ctx, c)
			}
			c.state.record(err)
			c.state.reachable.Store(!errors.Is(err, lock.ErrUnavailable))
			return nil, err
		})
	}
	return ls, err
}

// shareAttempt is called before the local queue rejects a caller. It waits for
// the contender's attempt and returns an error if that attempt met an outage.
// Without it, the callers behind a hanging attempt would get ErrBusy.
func (l *Locker) shareAttempt(ctx context.Context, c *caller) error {
	_, err, _ := l.attempts.Do(c.key, func() (any, error) {
		if c.state.reachable.Load() {
			return nil, l.checkAvailable()
		}
		// The contender has not started its first attempt yet, or has just failed.
		ctx, cancel := l.callContext(ctx)
		defer cancel()
		if _, err := l.backend.Holder(ctx, c.key); err != nil {
			return nil, l.unavailable(err)
		}
		c.state.reachable.Store(true)
		return nil, nil
	})
	if errors.Is(err, lock.ErrUnavailable) {
		return err
	}
	return nil
}

// attempt asks the back end for the key once. Each attempt has its own token,
// so the delayed clean-up of one attempt cannot release a later one. Only a
// claim that waits in a SessionBackend keeps its token.
func (l *Locker) attempt(ctx context.Context, c *caller) (*lease, error) {
	if err := l.checkAvailable(); err != nil {
		return nil, err
	}
	claim := c.queued
	if !claim.Waits {
		claim = Claim{Key: c.key, Token: c.intent.newToken(), TTL: c.options.TTL, Waits: c.options.Wait > 0, Ticket: c.ticket()}
	}
	callCtx, cancel := l.callContext(ctx)
	defer cancel()
	sent := time.Now()
	fence, err := l.backend.Acquire(callCtx, claim)
	if l.sessions != nil {
		claim.TTL = l.sessions.TTL()
		c.queued = claim
	}
	if errors.Is(err, lock.ErrBusy) {
		return nil, err
	}
	if err == nil && time.Now().After(ValidUntil(sent, claim.TTL)) {
		err = errors.New("the reply took longer than the TTL")
	}
	if err != nil {
		l.releaseInBackground(claim)
		return nil, l.unavailable(err)
	}
	ls := newLease(ctx, l, c, claim, fence)
	if !ls.start(sent) {
		ls.cancel(errClosed)
		_ = l.backend.Release(callCtx, claim) // if this fails, the TTL frees the key
		return nil, l.unavailable(errClosed)
	}
	return ls, nil
}
