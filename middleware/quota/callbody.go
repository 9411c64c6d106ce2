package quota

import (
	"net/http"
	"runtime"
	"time"

	"github.com/reqlock/reqlock/internal/modelapi"
)

// A callBody is the response body that the SDK reads.
type callBody struct {
	*call
	stopWatching func() bool
	cleanup      runtime.Cleanup
}

// Read returns the last bytes before it settles, so that the store delays no event.
func (b *callBody) Read(p []byte) (int, error) {
	b.reading.Lock()
	defer b.reading.Unlock()
	if b.closed.Load() {
		return 0, http.ErrBodyReadAfterClose
	}
	n, err := b.read(p)
	if err != nil {
		b.end()
	}
	return n, err
}

// read passes the provider's body through the tap, and returns the bytes that the tap forwards. It
// does not hold the mutex while it waits for the provider.
func (c *call) read(p []byte) (n int, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.passed.Len() == 0 && c.readErr == nil && len(p) > 0 {
		c.mu.Unlock()
		n, err = c.source.Read(p)
		c.mu.Lock()
		_, _ = c.tapped.Write(p[:n]) // a buffer accepts everything
		c.readErr = err
		if err != nil {
			c.tap.End() // passes on an unfinished event
		}
	}
	if c.passed.Len() == 0 {
		return 0, c.readErr
	}
	return c.passed.Read(p)
}

func (b *callBody) Close() error {
	if !b.closed.Swap(true) {
		b.awaitUsage()
	}
	err := b.closeSource()
	b.end()
	return err
}

// drainTime is the longest wait for the usage of a whole answer.
const drainTime = 200 * time.Millisecond

// awaitUsage discards the rest of the body if a text or a tool call has ended but the usage has not
// arrived. A caller that leaves after the last token would otherwise be charged an estimate. If the
// answer continues, awaitUsage returns immediately.
func (c *call) awaitUsage() {
	if !c.reading.TryLock() {
		return
	}
	defer c.reading.Unlock()

	nearEnd, exact := c.peek()
	if !nearEnd || exact {
		return
	}

	c.closed.Store(true)
	timer := time.AfterFunc(drainTime, func() { _ = c.closeSource() })
	buffer := make([]byte, 4<<10)
	for nearEnd {
		_, _ = c.read(buffer) // peek sees the error
		nearEnd, _ = c.peek()
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.overdue = !timer.Stop()
}

// peek reports whether only the end of the response is left to read, and whether its usage is known.
func (c *call) peek() (nearEnd, exact bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	stream := c.tap.Peek()
	nearEnd = c.readErr == nil && (stream.NearEnd || c.tap.Format().Framing == modelapi.JSON)
	return nearEnd, outcome{response: stream}.isExact()
}

func (b *callBody) end() {
	b.stopWatching()
	b.cleanup.Stop()
	b.finish()
}
