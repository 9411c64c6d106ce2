package lag

import (
	"errors"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// ErrOverloaded means that this process is too busy to reach a store. It matches
// [lock.ErrUnavailable], so the request gets a 503. It is not an outage, because other processes
// still use the store. It must therefore open no circuit breaker and select no fallback.
var ErrOverloaded error = overloadError{}

type overloadError struct{}

func (overloadError) Error() string        { return "the pod is overloaded" }
func (overloadError) Is(target error) bool { return target == lock.ErrUnavailable }

// IsOutage reports whether err means that a store is unavailable, and not that this process is overloaded.
func IsOutage(err error) bool {
	return errors.Is(err, lock.ErrUnavailable) && !errors.Is(err, ErrOverloaded)
}

// These limits apply to the delay, which is the time for which a goroutine waits for a processor.
const (
	// idleDelay is the longest delay in a process that is not busy.
	idleDelay = 5 * time.Millisecond

	// maxReadDelay is the longest delay at which a missing reply says something about the server.
	// A call on a new connection needs a processor about seven times within [MaxExtension].
	maxReadDelay = 500 * time.Millisecond

	// maxDelay is the longest delay at which new work is accepted. A renewal needs a processor
	// several times, and has about six seconds with the default TTL.
	maxDelay = time.Second
)

// A Wait holds the facts about a call that got no reply in time. It counts steps and not time,
// because a paused process cannot notice a silence.
type Wait struct {
	Steps       int           // number of steps of the wait
	SilentSteps int           // number of those steps that ended after the server's latest reply
	Lag         time.Duration // sum of the delays of all steps
	Queued      bool          // whether the call waited for a connection or a slot of this process
}

// Overloaded reports whether this process is the reason for the missing reply. Otherwise the server
// has an outage. All Lockers and stores use this rule.
func (w Wait) Overloaded() bool {
	if w.Steps == 0 {
		return false
	}
	delay := w.Lag / time.Duration(w.Steps)
	if delay > maxReadDelay {
		return true
	}

	// The server counts as running only if it has replied to another call in the second half of
	// this wait. An earlier reply proves nothing, because an outage can have begun after it.
	serverReplies := w.SilentSteps <= w.Steps/2
	return serverReplies && (w.Queued || delay > idleDelay)
}

// Blame returns [ErrOverloaded] if w is overloaded, and otherwise err.
func (w Wait) Blame(err error) error {
	if w.Overloaded() {
		return ErrOverloaded
	}
	return err
}

const sampleInterval = 100 * time.Millisecond

// A Gauge decides whether the process is too busy for new work. It measures only while it is used.
// The zero value is ready to use, and is safe for concurrent use.
type Gauge struct {
	sampled    atomic.Pointer[time.Time] // end of the latest measurement; nil before the first
	sampling   atomic.Bool
	overloaded atomic.Bool
}

// Overloaded reports whether new work must be rejected, so that running work can renew its leases.
func (g *Gauge) Overloaded() bool {
	sampled := g.sampled.Load()
	due := sampled == nil || time.Since(*sampled) > sampleInterval
	if due && g.sampling.CompareAndSwap(false, true) {
		go g.sample(waitForProcessor)
	}
	return g.overloaded.Load()
}

// sample continues until the congestion ends. It ignores the first delay, which can be a single pause.
func (g *Gauge) sample(nextDelay func() time.Duration) {
	for repeated := false; nextDelay() > maxDelay; repeated = true {
		g.overloaded.Store(repeated)
	}
	g.overloaded.Store(false)
	now := time.Now()
	g.sampled.Store(&now)
	g.sampling.Store(false)
}

// waitForProcessor yields the processor, and returns the time until it has one again.
func waitForProcessor() time.Duration {
	start := time.Now()
	runtime.Gosched()
	return time.Since(start)
}
