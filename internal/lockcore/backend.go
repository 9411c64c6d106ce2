// Package lockcore implements the parts of a [lock.Locker] that do not depend
// on the store: the local queue, shared attempts, comparison of Work, renewal,
// expiry by the monotonic clock, and events. A [Backend] supplies the rest.
//
// The callers of one process queue for a key in order of arrival. Only the
// first caller, the contender, tries to acquire the key in the back end. It
// stays at the head of the queue until its lease ends.
package lockcore

import (
	"context"
	"time"
)

// A Claim is one attempt to hold a key, and the lock that results from it.
type Claim struct {
	Key    string
	Token  string // unique to the attempt; printable ASCII
	TTL    time.Duration
	Waits  bool   // whether the caller waits for a held key
	Ticket Ticket // the priority in a FairBackend
}

// A Backend stores locks. Its methods are called concurrently and must return
// as soon as their context is done. The Locker reports every error that is not
// named here as [lock.ErrUnavailable].
type Backend interface {
	// Acquire tries once to take the key, and returns the fence. If the key is
	// held, it returns [lock.ErrBusy]. After any other error, the Locker
	// releases the claim in the background.
	Acquire(ctx context.Context, c Claim) (fence uint64, err error)

	// Wait blocks until the next attempt is due. This process has found the key
	// held in a number of consecutive attempts, most recently at last.
	Wait(ctx context.Context, key string, attempts int, last time.Time)

	// Extend restarts the TTL. If the claim no longer holds the key, Extend
	// returns [lock.ErrExpired] or [lock.ErrStolen].
	Extend(ctx context.Context, c Claim) error

	// Release frees the key if the claim holds it. Otherwise it returns
	// [lock.ErrExpired] or [lock.ErrStolen].
	Release(ctx context.Context, c Claim) error

	// Holder returns the token that holds the key, or "" if the key is free.
	Holder(ctx context.Context, key string) (token string, err error)

	// Interrupt records that the holder with this token must stop.
	Interrupt(ctx context.Context, key, token string) error

	// Interrupted reports whether Interrupt was called for the claim.
	Interrupted(ctx context.Context, c Claim) (bool, error)

	// Err returns an error while the store is known to be unreachable. It does
	// no I/O.
	Err() error
}
