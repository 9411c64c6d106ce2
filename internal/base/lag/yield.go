package lag

import (
	"runtime"
	"time"
)

const (
	// maxRound is the processor time in which each stream should run once.
	maxRound = 25 * time.Millisecond

	// maxBurstGap is the longest time between two writes of one burst. It is the scheduler's time
	// slice, because the operating system can interrupt a burst.
	maxBurstGap = 10 * time.Millisecond
)

// A Burst keeps the streams of an overloaded process from starving its renewals.
//
// A handler that relays a stream and has fallen behind never blocks, so the scheduler lets it run
// for 10 ms. With a thousand such handlers, any other goroutine waits for seconds. A Burst shortens
// that time slice as the number of streams grows. The zero value is ready to use.
type Burst struct{ start, latest time.Time }

// Yield must be called before each write. streams is the number of running streams.
func (b *Burst) Yield(streams int64) {
	now := time.Now()
	switch {
	case now.Sub(b.latest) > maxBurstGap:
		b.start = now
	case now.Sub(b.start)*time.Duration(streams) > maxRound:
		runtime.Gosched()
		now = time.Now()
		b.start = now
	}
	b.latest = now
}
