package lag

import (
	"io"
	"runtime"
	"time"
)

const (
	// maxRound is the processor time in which each goroutine should run once. A relayed stream has
	// about four goroutines and only one of them is busy, so a round takes a quarter of this time.
	maxRound = 100 * time.Millisecond

	// minSlice limits the cost of yielding in a process that has many idle goroutines.
	minSlice = 20 * time.Microsecond

	// maxBurstGap is the longest time between two writes of one burst. It is the scheduler's time
	// slice, because the operating system can interrupt a burst.
	maxBurstGap = 10 * time.Millisecond
)

// epoch is the origin of a Burst's times. A duration is smaller than a time.Time and faster to read.
var epoch = time.Now()

// A Burst keeps the streams of an overloaded process from starving its renewals.
//
// A handler that relays a stream and has fallen behind never blocks, so the scheduler lets it run
// for 10 ms. With a thousand such handlers, any other goroutine waits for seconds. A Burst shortens
// that time slice as the number of goroutines grows. The zero value is ready to use.
type Burst struct{ start, latest time.Duration }

// Yield must be called before each write of a response. The first write needs no call.
func (b *Burst) Yield() {
	now := time.Since(epoch)
	switch slice := now - b.start; {
	case b.latest == 0, now-b.latest > maxBurstGap:
		b.start = now
	case slice > minSlice && slice*time.Duration(runtime.NumGoroutine()) > maxRound:
		runtime.Gosched()
		now = time.Since(epoch)
		b.start = now
	}
	b.latest = now
}

// Reader returns a reader that calls Yield before each read from r.
func (b *Burst) Reader(r io.Reader) io.Reader { return yieldingReader{r, b} }

type yieldingReader struct {
	source io.Reader
	burst  *Burst
}

func (r yieldingReader) Read(p []byte) (int, error) {
	r.burst.Yield()
	return r.source.Read(p)
}
