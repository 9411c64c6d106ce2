package lag

import (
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

const (
	// maxDelay is the longest wait for a processor at which new work is accepted. A renewal waits
	// for a processor several times, and has about six seconds with the default TTL.
	maxDelay = time.Second

	sampleInterval = 100 * time.Millisecond
)

// Congested yields the processor, and reports whether it took too long to get one again.
func Congested() bool {
	start := time.Now()
	runtime.Gosched()
	return time.Since(start) > maxDelay
}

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
		go g.sample()
	}
	return g.overloaded.Load()
}

// sample continues until the congestion ends. It ignores the first delay, which can be a single pause.
func (g *Gauge) sample() {
	for repeated := false; Congested(); repeated = true {
		g.overloaded.Store(repeated)
	}
	g.overloaded.Store(false)
	now := time.Now()
	g.sampled.Store(&now)
	g.sampling.Store(false)
}
