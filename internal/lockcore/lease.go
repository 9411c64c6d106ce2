package lockcore

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A lease implements [lock.Lease]. It uses timers, and has a goroutine only
// while it calls the back end.
type lease struct {
	locker  *Locker
	caller  *caller
	claim   Claim
	fence   uint64
	granted time.Time
	ctx     context.Context
	cancel  context.CancelCauseFunc

	releaseOnce sync.Once
	releaseErr  error

	mu      sync.Mutex
	ended   error       // ErrReleased or the cause of the loss; nil while held
	renewed time.Time   // the start of the latest successful acquire or extend
	expiry  *time.Timer // the timer that ends the lease, even if a renewal hangs
	upkeep  *time.Timer // the timer that runs maintain

	stopPatient context.CancelFunc // the end of the patient renewal; nil if none is running
}

func newLease(ctx context.Context, l *Locker, c *caller, claim Claim, fence uint64) *lease {
	ls := &lease{locker: l, caller: c, claim: claim, fence: fence}
	ctx, ls.cancel = context.WithCancelCause(ctx)
	ls.ctx = lock.NewContext(ctx, ls)
	return ls
}

func (ls *lease) Key() string              { return ls.claim.Key }
func (ls *lease) Fence() uint64            { return ls.fence }
func (ls *lease) Context() context.Context { return ls.ctx }

// start registers the lease and starts its timers. It returns false if the
// Locker is closed.
func (ls *lease) start(sent time.Time) bool {
	l := ls.locker
	ls.mu.Lock()
	defer ls.mu.Unlock()
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lifetime.Err() != nil {
		return false
	}
	l.leases[ls] = struct{}{}
	ls.granted, ls.renewed = sent, sent
	ls.expiry = time.AfterFunc(time.Until(ValidUntil(sent, ls.claim.TTL)), func() { ls.lose(lock.ErrExpired) })
	ls.upkeep = time.AfterFunc(ls.nextUpkeep(), ls.maintain)
	ls.caller.lease.Store(ls)
	return true
}

// end undoes start. If the lease has already ended, end returns the earlier cause.
func (ls *lease) end(cause error) (earlier error) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if ls.ended != nil {
		return ls.ended
	}
	ls.ended = cause
	ls.cancel(cause)
	ls.expiry.Stop()
	ls.upkeep.Stop()
	ls.endPatientAttempt()
	ls.locker.mu.Lock()
	defer ls.locker.mu.Unlock()
	delete(ls.locker.leases, ls)
	return nil
}

func (ls *lease) Release(ctx context.Context) error {
	ls.releaseOnce.Do(func() { ls.releaseErr = ls.release(ctx) })
	return ls.releaseErr
}

func (ls *lease) release(ctx context.Context) error {
	if lost := ls.end(lock.ErrReleased); lost != nil {
		ls.caller.turn.Pass() // lose may still be on its way to this step
		return lost
	}

	reserving := ls.locker.reserveForNext(ctx, ls.claim.Key)
	defer ls.admitNext(ctx, reserving)

	err := ls.locker.release(ctx, ls.claim)
	switch {
	case errors.Is(err, lock.ErrLost):
		ls.reportLoss(err)
	case err != nil:
		ls.locker.releaseInBackground(ls.claim)
		return ls.locker.unavailable(err)
	}
	return err
}

// admitNext makes the next caller the contender. reserving is the result of reserveForNext.
func (ls *lease) admitNext(ctx context.Context, reserving <-chan struct{}) {
	if reserving != nil {
		<-reserving                               // a reservation that followed its grant would block the key
		defer ls.locker.unreserve(ctx, ls.caller) // the next caller can have left in the meantime
	}
	ls.caller.state.servedInARow.Add(1)
	ls.caller.turn.Pass()
}

// release calls the back end. In a burst of releases, the timeout of a call starts
// only when the call has a slot.
func (l *Locker) release(ctx context.Context, c Claim) error {
	l.limiter.occupy()
	defer l.limiter.free()
	if err := l.releases.enter(l.lifetime, maxReleaseWait*l.config.Timeout); err != nil {
		return err
	}
	ctx, cancel := l.callContext(ctx)
	defer cancel()
	err := l.backend.Release(ctx, c)
	l.releases.leave(err)
	return err
}

// lose ends the lease and admits the next caller, without waiting for Release.
func (ls *lease) lose(cause error) {
	if ls.end(cause) != nil {
		return
	}
	ls.caller.turn.Pass()
	ls.locker.releaseInBackground(ls.claim) // an unanswered renewal may have succeeded
	ls.reportLoss(cause)
}

func (ls *lease) hasEnded() bool {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	return ls.ended != nil
}

func (ls *lease) reportLoss(cause error) {
	base.Notify(context.WithoutCancel(ls.ctx), ls.locker.config.Observer, lock.Lost{Key: ls.claim.Key, Fence: ls.fence, Err: cause})
}

const (
	// maxCleanups limits the background releases. Further keys expire with their TTL.
	maxCleanups = 1024

	// LateAcquire is how long a clean-up waits for an acquire that it may have overtaken.
	LateAcquire = time.Second

	// breakerPoll is how often the clean-ups check an open circuit breaker.
	breakerPoll = 10 * time.Millisecond
)

// releaseInBackground frees a claim whose state in the back end is unknown.
func (l *Locker) releaseInBackground(c Claim) {
	if l.sessions != nil {
		l.sessions.Abandon(c)
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lifetime.Err() != nil || l.cleanups == maxCleanups {
		return
	}
	l.cleanups++
	l.abandoned[c.Key] = append(l.abandoned[c.Key], c)
	l.cleaners.Go(func() {
		// A stalled server starts the TTL only when it resumes, so the clean-up
		// must be able to outlast the TTL.
		ctx, cancel := context.WithTimeout(l.lifetime, c.TTL+time.Minute)
		defer cancel()
		if !l.releaseUntilAnswered(ctx, c) && base.Sleep(ctx, LateAcquire) {
			l.releaseUntilAnswered(ctx, c)
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.cleanups--
		l.abandoned[c.Key] = slices.DeleteFunc(l.abandoned[c.Key], func(other Claim) bool { return other == c })
		if len(l.abandoned[c.Key]) == 0 {
			delete(l.abandoned, c.Key)
		}
	})
}

// releaseUntilAnswered reports whether it found and freed the claim.
func (l *Locker) releaseUntilAnswered(ctx context.Context, c Claim) bool {
	backoff := Backoff{Min: 50 * time.Millisecond, Max: time.Second}
	for attempts := 1; l.awaitAvailable(ctx); attempts++ {
		next := time.Now().Add(backoff.Delay(attempts))
		callCtx, cancel := lag.WithTimeout(ctx, l.config.Timeout)
		err := l.backend.Release(callCtx, c)
		cancel()
		if err == nil || errors.Is(err, lock.ErrLost) || !base.Sleep(ctx, time.Until(next)) {
			return err == nil
		}
	}
	return false
}

// awaitAvailable reports whether the circuit breaker closed before ctx was done.
func (l *Locker) awaitAvailable(ctx context.Context) bool {
	select {
	case l.breakerPoller <- struct{}{}:
		for l.backend.Err() != nil && base.Sleep(ctx, breakerPoll) {
		}
		<-l.breakerPoller
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func (l *Locker) abandonedClaims(key string) []Claim {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.abandoned[key])
}

// releaseIfHolder frees a key if one of its abandoned claims holds it, and reports
// whether the key is free now. Without it, a retry right after an outage could be
// rejected because of its own earlier attempt. For the same reason, a failure
// must not be reported as contention.
func (l *Locker) releaseIfHolder(ctx context.Context, abandoned []Claim) (free bool, err error) {
	if len(abandoned) == 0 {
		return false, nil
	}
	readCtx, cancel := l.callContext(ctx)
	defer cancel()
	token, err := l.backend.Holder(readCtx, abandoned[0].Key)
	if err != nil {
		return false, l.unavailable(err)
	}
	i := slices.IndexFunc(abandoned, func(c Claim) bool { return c.Token == token })
	if i < 0 {
		return token == "", nil
	}
	ctx, cancel = l.callContext(ctx)
	defer cancel()
	if err := l.backend.Release(ctx, abandoned[i]); err != nil && !errors.Is(err, lock.ErrLost) {
		return false, l.unavailable(err)
	}
	return true, nil
}
