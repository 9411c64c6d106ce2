package quota

import (
	"io"
	"net/http"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/internal/modelapi"
)

// A callBody is the response body that the SDK reads.
type callBody struct {
	*call
	source       io.ReadCloser
	stopWatching func() bool
	cleanup      runtime.Cleanup
	reading      sync.Mutex // held during Read; Close does not wait for it
	closed       atomic.Bool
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

func (b *callBody) read(p []byte) (n int, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for b.passed.Len() == 0 && b.readErr == nil && len(p) > 0 {
		b.mu.Unlock()
		n, err = b.source.Read(p)
		b.mu.Lock()
		_, _ = b.tapped.Write(p[:n]) // a buffer accepts everything
		if b.readErr = err; err != nil {
			b.tap.End() // passes on an unfinished event
		}
	}
	if b.passed.Len() == 0 {
		return 0, b.readErr
	}
	return b.passed.Read(p)
}

// drainTime is the time for which Close waits for the usage of a finished answer.
const drainTime = 200 * time.Millisecond

func (b *callBody) Close() error {
	if b.closed.Swap(true) {
		return nil
	}
	closeSource := sync.OnceValue(b.source.Close)
	if b.reading.TryLock() {
		if b.usageFollows() {
			timer := time.AfterFunc(drainTime, func() { _ = closeSource() })
			for p, err := make([]byte, 4<<10), error(nil); err == nil; {
				_, err = b.read(p)
			}
			timer.Stop()
		}
		b.reading.Unlock()
	}
	err := closeSource()
	b.end()
	return err
}

// usageFollows reports whether the model has finished, but the usage has not been read. A caller
// that stops at the last token would otherwise be charged an estimate.
func (b *callBody) usageFollows() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	stream := b.tap.Peek()
	return b.readErr == nil && (b.tap.Format().Framing == modelapi.JSON || stream.Known && stream.Complete && !stream.HasUsage())
}

func (b *callBody) end() {
	b.stopWatching()
	b.cleanup.Stop()
	b.finish()
}
