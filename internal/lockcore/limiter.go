package lockcore

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/middleware/lock"
)

// maxInFlight limits concurrent attempts. Without a limit, a burst of distinct
// keys would queue in the driver's connection pool until all calls time out,
// including renewals and releases.
const maxInFlight = 128

// minInFlight is the limit of attempts after a timeout. See [limiter.adapt].
const minInFlight = 8

// maxCongestedWaiters limits the callers that wait for a slot under lasting overload.
// A longer queue completes no more calls, and its goroutines cost memory and CPU time.
const maxCongestedWaiters = 8 * maxInFlight

var (
	errTooManyCalls = fmt.Errorf("%w: too many calls are in flight", lag.ErrOverloaded)
	errNoReply      = errors.New("the calls in flight get no reply")
)

const (
	maxReleases    = 256 // the limit of concurrent releases
	maxReleaseWait = 8   // the number of timeouts for which a release waits for a slot
)

// A limiter is a semaphore that rejects its waiters during an outage.
type limiter struct {
	slots   chan struct{}
	failure atomic.Pointer[error] // the error of the latest call, if that call failed

	// The limiter is congested from a wait longer than slowWait until a slot is free.
	// A burst that arrives before then is not limited.
	slowWait  time.Duration
	congested atomic.Bool
	waiters   atomic.Int64

	mu        sync.Mutex
	excess    int       // the number of calls in flight beyond the slots
	lastReply time.Time // the end of the latest call that did not fail while other callers waited

	adapting sync.Mutex
	withheld int       // the number of slots that adapt occupies
	raised   time.Time // the time at which adapt last freed a slot
}

// enter waits for a slot for at most timeout. If it returns nil, the caller must
// call leave.
func (lim *limiter) enter(ctx context.Context, timeout time.Duration) error {
	select {
	case lim.slots <- struct{}{}:
		lim.congested.Store(false)
		return nil
	default:
	}

	waiters := lim.waiters.Add(1)
	defer lim.waiters.Add(-1)
	if waiters > maxCongestedWaiters && lim.congested.Load() {
		return errTooManyCalls
	}

	start := time.Now()
	ctx, cancel := lag.WithTimeout(ctx, timeout)
	defer cancel()
	select {
	case lim.slots <- struct{}{}:
	case <-ctx.Done():
		return lim.timeoutError(ctx)
	}

	if time.Since(start) > lim.slowWait {
		lim.congested.Store(true)
	}
	if failure := lim.failure.Load(); failure != nil {
		lim.free()
		return fmt.Errorf("the preceding call failed: %w", *failure)
	}
	return nil
}

// timeoutError returns the error of a caller that has waited for a slot until ctx was done.
func (lim *limiter) timeoutError(ctx context.Context) error {
	lim.mu.Lock()
	defer lim.mu.Unlock()
	wait := lag.Measure(ctx, lim.lastReply)
	wait.Queued = true
	if wait.Overloaded() {
		return errTooManyCalls
	}
	return errNoReply
}

// leave frees the slot of a call that has ended with err.
func (lim *limiter) leave(err error) {
	storeReplied := err == nil || errors.Is(err, lock.ErrBusy) || errors.Is(err, lock.ErrLost)
	if storeReplied || errors.Is(err, ErrPartialOutage) { // The waiters can need another shard.
		lim.failure.Store(nil)
		lim.recordReply()
	} else {
		failure := err // only a failure allocates
		lim.failure.Store(&failure)
	}
	lim.free()
}

func (lim *limiter) recordReply() {
	if lim.waiters.Load() > 0 {
		lim.mu.Lock()
		defer lim.mu.Unlock()
		lim.lastReply = time.Now()
	}
}

// occupy counts a release, which must not wait behind attempts. Attempts slow
// down instead, so that releases cannot pile up. The caller must call free.
func (lim *limiter) occupy() {
	lim.mu.Lock()
	defer lim.mu.Unlock()
	select {
	case lim.slots <- struct{}{}:
	default:
		lim.excess++
	}
}

func (lim *limiter) free() {
	lim.mu.Lock()
	defer lim.mu.Unlock()
	if lim.excess > 0 {
		lim.excess--
	} else {
		<-lim.slots
	}
}

// adapt lowers the limit after a timeout, and raises it by one for each quick grant.
// A session's server works through its calls in order, including those that have
// timed out, so too many attempts would make all later calls time out as well.
// On a slow link no grant is quick, and the limit rises by one per timeout.
func (lim *limiter) adapt(granted bool, took, timeout time.Duration) {
	lim.adapting.Lock()
	defer lim.adapting.Unlock()

	timedOut := !granted && took >= timeout
	if timedOut {
		for lim.withheld < cap(lim.slots)-minInFlight {
			lim.occupy()
			lim.withheld++
		}
		return
	}
	if !granted || lim.withheld == 0 {
		return
	}

	quick := took < timeout/4
	if quick || time.Since(lim.raised) > timeout {
		lim.withheld--
		lim.raised = time.Now()
		lim.free()
	}
}

// drain waits until no call is in flight, for at most timeout.
func (lim *limiter) drain(timeout time.Duration) {
	start := time.Now()
	for time.Since(start) < timeout && !lim.idle() {
		time.Sleep(time.Millisecond)
	}
}

func (lim *limiter) idle() bool {
	lim.adapting.Lock()
	defer lim.adapting.Unlock()
	return len(lim.slots) == lim.withheld
}
