package lockcore

import (
	"context"
	"errors"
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
		if h, held := holders[key]; held {
			page.Keys = append(page.Keys, l.withLocalState(key, h).Describe(key, key))
		}
	}
	return page, nil
}

// withLocalState adds the waiters of this process to h, and the details of its own lease.
func (l *Locker) withLocalState(key string, h listing.Holder) listing.Holder {
	waiters := l.queue.Ahead(key)
	if ls := l.leaseWithToken(key, h.Token); ls != nil {
		h.Fence = ls.fence
		h.Age = time.Since(ls.granted)
		waiters--
	}
	h.Waiters += max(waiters, 0)
	return h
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
