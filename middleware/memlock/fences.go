package memlock

import (
	"context"
	"sync"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// fences generates fences from a clock. It uses the process's clock, plus the estimated offset
// of the primary Locker's clock if memlock is a fallback.
type fences struct {
	mu    sync.Mutex
	last  uint64 // the greatest fence so far, of any key
	alone uint64 // the greatest fence that was not copied from the primary Locker
	ahead int64  // the primary Locker's clock minus the local clock, in µs
	known bool   // whether ahead has been measured
}

// A sample is a lease of the primary Locker, with its fence and the clock offset that the fence
// implies. The zero value means that there is no such lease.
type sample struct {
	of    lock.Lease
	fence uint64
	ahead int64
}

// maxFence is half of the range of fences. A greater fence cannot come from a clock, and would
// leave too little room for later fences.
const maxFence = 1 << 52

// take returns a sample of the lease of key in ctx. Acquire calls take before it waits, so that
// only the latency of the primary Locker's reply distorts the offset.
func take(ctx context.Context, key string) sample {
	l, ok := lock.From(ctx)
	if !ok || l.Key() != key {
		return sample{}
	}
	fence := l.Fence()
	if fence == 0 || fence > maxFence {
		return sample{}
	}
	return sample{l, fence, int64(fence) - time.Now().UnixMicro()}
}

// next returns the fence for a new lease. If the sampled lease is still held, next copies its
// fence, unless next has already generated an equal or greater fence from the clock.
//
// Otherwise the fence is the greater of the last fence + 1 and the clock in microseconds. That
// value stays below 1<<53 until the year 2255. With the greatest possible offset, it stays
// below 1<<53 for 142 years after the sample.
func (f *fences) next(s sample) uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	if s.of != nil && s.of.Context().Err() == nil {
		f.note(s.ahead)
		if s.fence > f.alone {
			f.last = max(f.last, s.fence)
			return s.fence
		}
	}
	f.last = max(f.last+1, uint64(max(time.Now().UnixMicro()+f.ahead, 0)))
	f.alone = f.last
	return f.last
}

// note updates the clock offset. Latency makes a sample too low and never too high, so note
// keeps the greatest sample. It also accepts a sample that is more than a second lower, because
// a clock was then set back or the server has changed. The caller must hold f.mu.
func (f *fences) note(ahead int64) {
	if !f.known || ahead > f.ahead || ahead < f.ahead-time.Second.Microseconds() {
		f.known, f.ahead = true, ahead
	}
}
