package lockcore

import (
	"context"
	"errors"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

const (
	// interruptPoll is how often a holder with Options.Work or Options.Interrupt
	// checks for an interrupt. Other holders check after each renewal.
	interruptPoll = 200 * time.Millisecond

	// upkeepTick aligns the timers of all leases, so that their calls share round trips.
	upkeepTick = 50 * time.Millisecond

	// maxRenewalRetry is the longest pause after a failed renewal.
	maxRenewalRetry = 250 * time.Millisecond
)

// ValidUntil returns the end of a lease whose command was sent at the given
// time. The margin covers clock drift and the store's rounding to milliseconds.
func ValidUntil(sent time.Time, ttl time.Duration) time.Time {
	return sent.Add(ttl - ttl/100 - 2*time.Millisecond)
}

// nextUpkeep returns the delay until maintain must run. ls.mu must be held.
func (ls *lease) nextUpkeep() time.Duration {
	delay := ls.claim.TTL/3 - time.Since(ls.renewed)
	if delay <= 0 {
		return Jitter(min(ls.claim.TTL/20, maxRenewalRetry))
	}
	now := time.Since(ls.locker.created)
	tick := min(ls.claim.TTL/100, upkeepTick)
	delay = (now + delay + tick).Truncate(tick) - now
	if ls.caller.intent != (intent{}) && ls.ctx.Err() == nil {
		return min(delay, interruptPoll-now%upkeepTick)
	}
	return delay
}

// maintain renews the lease if that is due, checks for an interrupt, and
// schedules its own next run.
func (ls *lease) maintain() {
	ls.mu.Lock()
	renewed := ls.renewed
	ls.mu.Unlock()

	// The call must return before the lease expires, because it can succeed on a
	// quorum while one server hangs.
	timeout := min(time.Until(ValidUntil(renewed, ls.claim.TTL))*4/5, ls.locker.config.Timeout)
	ctx, cancel := context.WithTimeout(ls.locker.lifetime, timeout)
	defer cancel()
	if time.Since(renewed) >= ls.claim.TTL/3 {
		ls.renew(ctx)
	}
	if ls.ctx.Err() == nil && ctx.Err() == nil {
		if stop, err := ls.locker.backend.Interrupted(ctx, ls.claim); err == nil && stop {
			ls.cancel(lock.ErrInterrupted)
		}
	}

	ls.mu.Lock()
	defer ls.mu.Unlock()
	if ls.ended == nil {
		ls.upkeep.Reset(ls.nextUpkeep())
	}
}

func (ls *lease) renew(ctx context.Context) {
	sent := time.Now()
	err := ls.locker.backend.Extend(ctx, ls.claim)
	if errors.Is(err, lock.ErrLost) {
		ls.lose(err)
		return
	}
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if err == nil && ls.expiry.Stop() {
		ls.renewed = sent
		ls.expiry.Reset(time.Until(ValidUntil(sent, ls.claim.TTL)))
	}
}
