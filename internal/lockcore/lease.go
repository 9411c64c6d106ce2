package lockcore

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/base"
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
	ls.granted = sent
	ls.renewed = sent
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

// release ends the lease, frees its key and admits the next caller of this process. If the call to
// the back end fails, the release continues in the background.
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
	if earlier := ls.end(cause); earlier != nil {
		return
	}

	ls.caller.turn.Pass()
	ls.locker.releaseInBackground(ls.claim) // an unanswered renewal may have succeeded
	ls.reportLoss(cause)
}

// Ended implements held.EndReporter.
func (ls *lease) Ended() error {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	return ls.ended
}

func (ls *lease) reportLoss(cause error) {
	base.Notify(context.WithoutCancel(ls.ctx), ls.locker.config.Observer, lock.Lost{Key: ls.claim.Key, Fence: ls.fence, Err: cause})
}
