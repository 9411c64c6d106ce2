package lockcore

import (
	"context"
	"errors"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

const (
	// maxCleanups limits the background releases. Further keys expire with their TTL.
	maxCleanups = 1024

	// lateAcquire is how long a clean-up waits for an acquire that it may have overtaken.
	lateAcquire = time.Second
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
	l.cleaners.Go(func() {
		// A stalled server starts the TTL only when it resumes, so the clean-up
		// must be able to outlast the TTL.
		ctx, cancel := context.WithTimeout(l.lifetime, c.TTL+time.Minute)
		defer cancel()
		if !l.releaseUntilAnswered(ctx, c) && Sleep(ctx, lateAcquire) {
			l.releaseUntilAnswered(ctx, c)
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.cleanups--
	})
}

// releaseUntilAnswered reports whether it found and freed the claim.
func (l *Locker) releaseUntilAnswered(ctx context.Context, c Claim) bool {
	backoff := Backoff{Min: 50 * time.Millisecond, Max: time.Second}
	for attempts := 1; ; attempts++ {
		callCtx, cancel := context.WithTimeout(ctx, l.config.Timeout)
		err := l.backend.Release(callCtx, c)
		cancel()
		if err == nil || errors.Is(err, lock.ErrLost) || !Sleep(ctx, backoff.Delay(attempts)) {
			return err == nil
		}
	}
}
