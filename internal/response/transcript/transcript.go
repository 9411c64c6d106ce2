// Package transcript captures an HTTP response while a handler writes it. A [Recorder]
// streams the response to concurrent readers, and a [Tee] copies it for storage.
package transcript

import (
	"errors"
	"net/http"
	"sync"

	"github.com/reqlock/reqlock/internal/guard/memlimit"
	"github.com/reqlock/reqlock/internal/response/blocks"
)

var (
	// ErrBehind means that bytes were discarded before a reader had read them.
	ErrBehind = errors.New("transcript: the reader is too far behind")
	// ErrTooLate means that a new reader cannot start at the first byte.
	ErrTooLate = errors.New("transcript: the start of the response was discarded")
)

// A Transcript holds one response: its head, body, flush points and outcome. One goroutine
// writes it, and any number of [Reader]s read it at their own speed.
//
// It keeps the whole body while its limit allows that, and compresses the older part. After
// that it keeps the last Limit.Bytes bytes, the whole latest write, and everything that the
// fastest reader has not read. Write blocks while all readers are far behind. A slower reader
// is dropped after maxPatience.
type Transcript struct {
	limit  blocks.Limit
	window int64 // how far the writer may be ahead of the fastest reader

	mu            sync.Mutex
	changed       chan struct{} // closed on the next change; nil if no reader waits
	begun         bool          // whether the handler has started
	head          *Head         // nil: not committed
	body          blocks.Buffer
	memory        memlimit.Hold
	gone          int   // number of discarded blocks
	start         int64 // body offset of the first kept byte
	ended         bool
	cause         error       // the reason for an abort; nil if the response is complete
	trailer       http.Header // set at the end
	readers       map[*Reader]struct{}
	furthest      int64         // offset of the fastest reader
	furthestStale bool          // whether that reader has left
	writerWake    chan struct{} // closed to wake Write; nil if Write is not waiting
	patience      patience
	stall         stall
	deadline      writeDeadline
	unpaced       bool // set by StopPacing
	eager         bool // set by WriteAhead
}

// maxWindow is the upper limit of Transcript.window.
const maxWindow = 64 << 10

// New returns a Transcript whose body counts towards pool, which can be nil. The caller must end
// the Transcript with Complete or Break.
func New(limit blocks.Limit, pool *memlimit.Pool) *Transcript {
	return &Transcript{
		limit: limit, window: min(limit.Bytes, maxWindow),
		memory: memlimit.Hold{Pool: pool}, readers: make(map[*Reader]struct{}),
	}
}

// A Head holds the status and the header of a response. It does not change.
type Head struct {
	Status int
	Header Changes
}

// Begin records that the handler has started.
func (t *Transcript) Begin() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.begun = true
	t.wakeReaders()
}

// Commit sets the head. It must be called before Write. Only the first call has an effect.
func (t *Transcript) Commit(h Head) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.head == nil {
		t.head = &h
		t.wakeReaders()
	}
}

// Write appends to the body, unless the transcript has ended. It keeps a copy of p and does not
// fail.
func (t *Transcript) Write(p []byte) (int, error) { return t.append(p) }

// WriteString is like Write.
func (t *Transcript) WriteString(s string) (int, error) { return t.append(s) }

// append adds p to the body and wakes the readers. It then compresses and discards old blocks,
// and waits if the writer is too far ahead.
func (t *Transcript) append[T []byte | string](p T) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	t.mu.Lock()
	if t.ended {
		t.mu.Unlock()
		return len(p), nil
	}

	before := t.body.Size()
	t.body.Write(p)
	t.wakeReaders()

	t.pack(before)
	if n, start := t.excess(before); n > 0 {
		t.await(start)
		t.trim(n, start)
	}
	t.account()

	t.awaitFastestReader()
	t.mu.Unlock()
	return len(p), nil
}

// Flush adds a flush point.
func (t *Transcript) Flush() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.ended {
		t.body.Flush()
		t.wakeReaders()
	}
}

// Complete ends the transcript of a complete response. The trailer, which may be
// nil, must not be changed any more.
func (t *Transcript) Complete(trailer http.Header) { t.end(nil, trailer) }

// Break ends the transcript of an aborted response. Readers get cause, which must not be
// nil.
func (t *Transcript) Break(cause error) { t.end(cause, nil) }

// end records the outcome. Only the first call has an effect.
func (t *Transcript) end(cause error, trailer http.Header) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.ended {
		t.ended = true
		t.cause = cause
		t.trailer = trailer
		t.account()
		t.wakeReaders()
	}
}

// wakeReaders wakes the readers that wait for a change. The mutex is held.
func (t *Transcript) wakeReaders() {
	if t.changed != nil {
		close(t.changed)
		t.changed = nil
	}
}

// maxUnpacked is how many bytes stay uncompressed for slow readers. Each reader that is further
// behind decodes the blocks itself.
const maxUnpacked = 256 << 10

// pack compresses the blocks before the offset upTo that all readers have reached. The caller
// holds the mutex.
func (t *Transcript) pack(upTo int64) {
	end, ok := t.body.NextToPack()
	if !ok || end > upTo || t.start > 0 {
		return
	}

	slowest := upTo
	for r := range t.readers {
		slowest = min(slowest, r.offset)
	}

	index := t.gone + len(t.body.Packed()) // the next block to pack
	slowestInsideBlock := slowest < end && end-slowest < int64(t.block(index).Size)
	if slowestInsideBlock {
		// Packing now reuses the work of replay and resume, which have just compressed the same bytes.
		for r := range t.readers {
			if r.block == index {
				r.plain = t.block(index).Data
			}
		}
		slowest = end
	}
	t.body.Pack(max(slowest, upTo-maxUnpacked))
}

// keepsAll reports whether the transcript can keep the whole body. When the memory for responses
// is full, an elastic limit no longer allows extra memory. The caller holds the mutex.
func (t *Transcript) keepsAll() bool {
	if t.body.Memory() > t.limit.Bytes && t.memory.Pool != nil && t.memory.Pool.Full() {
		return false
	}
	return t.start == 0 && t.limit.Allows(&t.body)
}

// excess returns how many blocks before the offset upTo can be discarded, and the new start
// offset. The caller holds the mutex.
func (t *Transcript) excess(upTo int64) (n int, start int64) {
	start = t.start
	if t.keepsAll() || t.readersMustCatchUp(upTo) {
		return 0, start
	}

	upTo = min(upTo, t.body.Size()-t.limit.Bytes)
	if t.paced() {
		upTo = min(upTo, t.pace()) // The fastest reader is never dropped.
	}

	for _, b := range t.body.Blocks() {
		if start+int64(b.Size) > upTo {
			break
		}
		n++
		start += int64(b.Size)
	}
	return n, start
}

// trim discards n blocks and drops the readers that have not read them. The caller holds the mutex.
func (t *Transcript) trim(n int, start int64) {
	for r := range t.readers {
		if r.offset < start {
			t.remove(r)
			r.behind(ErrBehind)
		} else if r.block < t.gone+n {
			r.owesFlush = r.owesFlush || !r.cursor.AtEnd(t.block(r.block))
		}
	}

	t.body.Drop(n)
	t.start = start
	t.gone += n
}

// block returns a kept block. The index counts discarded blocks too.
func (t *Transcript) block(index int) blocks.Block { return t.body.Blocks()[index-t.gone] }

// account counts the body until the writer and all readers have finished. The caller holds the mutex.
func (t *Transcript) account() {
	if t.ended && len(t.readers) == 0 {
		t.memory.Set(0)
	} else {
		t.memory.Set(t.body.Memory())
	}
}
