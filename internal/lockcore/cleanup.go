package lockcore

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/middleware/lock"
)

// If a call gets no reply, its claim can hold the key although no caller has a lease. Such a claim
// is abandoned. A clean-up releases it in the background, so that the key is free before its TTL ends.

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
		l.cleanUp(c)
		l.forgetAbandoned(c)
	})
}

// cleanUp releases c, and tries again after LateAcquire if the first release has freed nothing.
func (l *Locker) cleanUp(c Claim) {
	// A stalled server starts the TTL only when it resumes, so the clean-up
	// must be able to outlast the TTL.
	ctx, cancel := context.WithTimeout(l.lifetime, c.TTL+time.Minute)
	defer cancel()

	if freed := l.releaseUntilAnswered(ctx, c); freed {
		return
	}

	// The release can have overtaken the acquire.
	if base.Sleep(ctx, LateAcquire) {
		l.releaseUntilAnswered(ctx, c)
	}
}

func (l *Locker) forgetAbandoned(c Claim) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.cleanups--
	l.abandoned[c.Key] = slices.DeleteFunc(l.abandoned[c.Key], func(other Claim) bool { return other == c })
	if len(l.abandoned[c.Key]) == 0 {
		delete(l.abandoned, c.Key)
	}
}

// releaseUntilAnswered repeats the release of c until the back end replies or ctx is done. It
// reports whether it found and freed the claim.
func (l *Locker) releaseUntilAnswered(ctx context.Context, c Claim) (freed bool) {
	backoff := Backoff{Min: 50 * time.Millisecond, Max: time.Second}
	for attempts := 1; ; attempts++ {
		l.awaitAvailable(ctx)
		if ctx.Err() != nil {
			return false
		}

		next := time.Now().Add(backoff.Delay(attempts))
		callCtx, cancel := lag.WithTimeout(ctx, l.config.Timeout)
		err := l.backend.Release(callCtx, c)
		cancel()
		if err == nil || errors.Is(err, lock.ErrLost) {
			return err == nil
		}

		if !base.Sleep(ctx, time.Until(next)) {
			return false
		}
	}
}

// awaitAvailable waits until the circuit breaker is closed or ctx is done.
func (l *Locker) awaitAvailable(ctx context.Context) {
	select {
	case l.breakerPoller <- struct{}{}:
	case <-ctx.Done():
		return
	}
	defer func() { <-l.breakerPoller }()

	for l.backend.Err() != nil {
		if !base.Sleep(ctx, breakerPoll) {
			return
		}
	}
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

	readCtx, cancelRead := l.callContext(ctx)
	defer cancelRead()
	token, err := l.backend.Holder(readCtx, abandoned[0].Key)
	if err != nil {
		return false, l.unavailable(err)
	}

	i := slices.IndexFunc(abandoned, func(c Claim) bool { return c.Token == token })
	if i < 0 {
		return token == "", nil
	}

	releaseCtx, cancelRelease := l.callContext(ctx)
	defer cancelRelease()
	if err := l.backend.Release(releaseCtx, abandoned[i]); err != nil && !errors.Is(err, lock.ErrLost) {
		return false, l.unavailable(err)
	}
	return true, nil
}
