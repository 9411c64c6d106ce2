package lockcore

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/reqlock/reqlock/internal/lockcore/listing"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A Lister is what a back end adds to [Backend] to support an [Inspector]. Its methods
// must bound each command, because their context may have no deadline.
type Lister interface {
	// Keys calls found for each held key with the prefix. The calls can be concurrent,
	// and can include duplicates and free keys.
	Keys(ctx context.Context, prefix string, found func(key string)) error

	// Holders returns the state of the keys that are held. The Inspector adds the
	// waiters of this process.
	Holders(ctx context.Context, keys []string) (map[string]listing.Holder, error)
}

// An Inspector implements [lock.Inspector].
type Inspector struct {
	locker *Locker
	lister Lister
}

// Inspector returns the Inspector of l. The Backend's Release must accept the token of
// another process.
func (l *Locker) Inspector(lister Lister) Inspector { return Inspector{l, lister} }

// Inspect implements [lock.Inspector].
func (in Inspector) Inspect(ctx context.Context, q lock.Query) (lock.Page, error) {
	l := in.locker
	if err := l.checkAvailable(); err != nil {
		return lock.Page{}, err
	}
	pager := listing.NewPager(q)
	if err := in.lister.Keys(ctx, q.Prefix, pager.Add); err != nil {
		return lock.Page{}, l.unavailable(err)
	}
	keys, next := pager.Page()
	holders, err := in.lister.Holders(ctx, keys)
	if err != nil {
		return lock.Page{}, l.unavailable(err)
	}
	page := lock.Page{Next: next}
	for _, key := range keys {
		h, held := holders[key]
		if !held {
			continue
		}
		callers := l.queue.Ahead(key)
		if ls := l.leaseWithToken(key, h.Token); ls != nil {
			h.Fence, h.Age = ls.fence, time.Since(ls.granted)
			callers--
		}
		h.Waiters += max(callers, 0)
		page.Keys = append(page.Keys, h.Describe(key, key))
	}
	return page, nil
}

// Holder returns the state of one key.
func (in Inspector) Holder(ctx context.Context, key string) (listing.Holder, error) {
	if err := in.locker.checkAvailable(); err != nil {
		return listing.Holder{}, err
	}
	holders, err := in.lister.Holders(ctx, []string{key})
	return holders[key], err
}

// InterruptLease implements [lock.Inspector].
func (in Inspector) InterruptLease(ctx context.Context, id string) (bool, error) {
	return in.withClaim(ctx, id, func(ctx context.Context, c Claim) error {
		if ls := in.locker.leaseWithToken(c.Key, c.Token); ls != nil {
			ls.cancel(lock.ErrInterrupted)
			return nil
		}
		return in.locker.backend.Interrupt(ctx, c.Key, c.Token)
	})
}

// ForceRelease implements [lock.Inspector].
func (in Inspector) ForceRelease(ctx context.Context, id string) (bool, error) {
	return in.withClaim(ctx, id, func(ctx context.Context, c Claim) error {
		err := in.locker.backend.Release(ctx, c)
		if ls := in.locker.leaseWithToken(c.Key, c.Token); ls != nil && err == nil {
			ls.lose(lock.ErrExpired)
		}
		return err
	})
}

// withClaim calls act if the lease with this ID holds its key, and reports whether act
// succeeded.
func (in Inspector) withClaim(ctx context.Context, id string, act func(context.Context, Claim) error) (bool, error) {
	if err := in.locker.checkAvailable(); err != nil {
		return false, err
	}
	key := listing.NameOf(id)
	holders, err := in.lister.Holders(ctx, []string{key})
	if err != nil {
		return false, in.locker.unavailable(err)
	}
	h := holders[key]
	if !h.HasID(id) {
		return false, nil
	}
	ctx, cancel := in.locker.callContext(ctx)
	defer cancel()
	err = act(ctx, Claim{Key: key, Token: h.Token, TTL: h.TTL})
	if err != nil && !errors.Is(err, lock.ErrLost) {
		return false, in.locker.unavailable(err)
	}
	return err == nil, nil
}

// leaseWithToken returns nil unless the token belongs to a lease of this process.
func (l *Locker) leaseWithToken(key, token string) *lease {
	if ls := l.localLease(key); ls != nil && ls.claim.Token == token {
		return ls
	}
	return nil
}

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
		if ls := head.lease.Load(); ls != nil && !ls.hasEnded() {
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
