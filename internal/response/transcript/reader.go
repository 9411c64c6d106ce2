package transcript

import (
	"context"
	"io"
	"net/http"
	"time"

	"github.com/reqlock/reqlock/internal/response/blocks"
)

// A Reader reads a [Transcript] from its first byte, and must be closed. Only Close may be
// called concurrently with other methods.
type Reader struct {
	t         *Transcript
	behind    context.CancelCauseFunc
	offset    int64 // body offset of the next byte
	block     int   // index of the current block, counting discarded blocks
	cursor    blocks.Cursor
	plain     []byte // body of the current block from before it was packed, or nil
	owesFlush bool   // whether a discarded block ended with a flush point that was not returned

	applyDeadline   func(time.Time) error // set by OnWriteDeadline
	deadlineVersion int
}

// Reader returns a new reader, or [ErrTooLate]. If the reader is dropped, the transcript
// calls behind with [ErrBehind]. behind must not block.
func (t *Transcript) Reader(behind context.CancelCauseFunc) (*Reader, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.start > 0 {
		return nil, ErrTooLate
	}
	r := &Reader{t: t, behind: behind}
	t.readers[r] = struct{}{}
	if t.patience.slow > 0 {
		t.patience.slow++ // A waiting Write also waits for this reader.
	}
	return r, nil
}

// Close removes the reader, so that the writer no longer waits for it.
func (r *Reader) Close() {
	r.t.mu.Lock()
	defer r.t.mu.Unlock()
	r.t.remove(r)
}

// remove removes a reader, which can be the fastest one. The mutex is held.
func (t *Transcript) remove(r *Reader) {
	if _, ok := t.readers[r]; !ok {
		return
	}

	delete(t.readers, r)
	t.account()
	t.reached(r.offset, t.body.Size())
	if r.offset == t.furthest {
		t.furthestStale = true
	}
	t.wakeWriter()
}

// Begun waits until [Transcript.Begin] is called. If that has happened, Begun succeeds even
// if ctx is cancelled. It returns the same errors as Head.
func (r *Reader) Begun(ctx context.Context) error {
	hasBegun := func() (bool, error) { return r.t.begun || r.t.head != nil, nil }
	err := r.wait(ctx, hasBegun)
	if err != nil && ctx.Err() != nil {
		r.t.mu.Lock()
		defer r.t.mu.Unlock()
		if ok, _ := hasBegun(); ok {
			return nil
		}
	}
	return err
}

// Ready reports whether Next would return bytes without blocking.
func (r *Reader) Ready() bool {
	r.t.mu.Lock()
	defer r.t.mu.Unlock()
	return r.offset < r.t.body.Size()
}

// Head waits for the head. The error is the cause of ctx, the cause of an abort, or
// [io.EOF] if the response ended without a head.
func (r *Reader) Head(ctx context.Context) (h *Head, err error) {
	err = r.wait(ctx, func() (bool, error) {
		h = r.t.head
		return h != nil, nil
	})
	return h, err
}

// Trailer returns the trailer of a complete response. It belongs to all readers
// and must not be changed.
func (r *Reader) Trailer() http.Header {
	r.t.mu.Lock()
	defer r.t.mu.Unlock()
	return r.t.trailer
}

// Next waits for more of the body and returns it, up to the next flush point. If flush is
// true, the caller must flush after p, which can be empty. p is valid until the next call, and
// must not be modified.
//
// An error comes without bytes. It is [io.EOF] at the end of a complete response, the cause
// of an abort, [ErrBehind], or the cause of ctx.
func (r *Reader) Next(ctx context.Context) (p []byte, flush bool, err error) {
	var block blocks.Block
	var span blocks.Span
	err = r.wait(ctx, func() (bool, error) {
		if r.offset < r.t.start {
			return false, ErrBehind
		}
		from := r.offset
		block, span = r.nextSpan()
		r.offset += int64(span.To - span.From)
		r.t.advanced(r, from)
		return r.offset > from || span.Flush, nil
	})
	if err != nil {
		return nil, false, err
	}

	p, err = r.cursor.Bytes(block, span) // without the mutex, because it can decompress
	return p, span.Flush, err
}

// advanced records the progress of a reader. The mutex is held.
func (t *Transcript) advanced(r *Reader, from int64) {
	if _, ok := t.readers[r]; !ok {
		return
	}
	t.reached(from, r.offset)
	if r.offset > t.furthest {
		t.furthest = r.offset
		t.stall.noteRead()
		t.wakeWriter()
	}
}

// wait blocks until ready returns true or an error, the transcript ends, or ctx is
// cancelled. It calls ready with the mutex held.
func (r *Reader) wait(ctx context.Context, ready func() (bool, error)) error {
	for {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}

		r.t.mu.Lock()
		if at, ok := r.newDeadline(); ok {
			r.t.mu.Unlock()
			if err := r.applyDeadline(at); err != nil {
				return err
			}
			continue
		}

		ok, err := ready()
		if !ok && err == nil {
			err = r.t.endError()
		}
		if ok || err != nil {
			r.t.mu.Unlock()
			return err
		}

		changed := r.t.nextChange()
		r.t.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// endError returns the cause of an abort, io.EOF for a complete response, or nil if the transcript
// has not ended. The mutex is held.
func (t *Transcript) endError() error {
	if t.ended && t.cause == nil {
		return io.EOF
	}
	return t.cause
}

// nextChange returns a channel that the next change closes. The mutex is held.
func (t *Transcript) nextChange() <-chan struct{} {
	if t.changed == nil {
		t.changed = make(chan struct{})
	}
	return t.changed
}

// nextSpan advances the cursor. The span is empty if there is nothing new. The mutex is held.
func (r *Reader) nextSpan() (blocks.Block, blocks.Span) {
	t := r.t
	last := t.gone + len(t.body.Blocks()) - 1
	for r.block < t.gone || (r.block < last && r.cursor.AtEnd(t.block(r.block))) {
		r.block++
		r.plain = nil
		r.cursor.Reset()
	}

	if r.owesFlush {
		r.owesFlush = false
		return blocks.Block{}, blocks.Span{Flush: true}
	}
	if last < 0 { // The body is still empty.
		return blocks.Block{}, blocks.Span{}
	}

	block := t.block(r.block)
	if r.plain != nil {
		block.Data = r.plain
	}
	return block, r.cursor.Next(block)
}

// maxPatience is how long Write waits, per Limit.Bytes of the body, before it drops slow
// readers. Without this wait, a short pause would drop a client that is as fast as the others.
const maxPatience = time.Second

// patience is the state of that wait.
type patience struct {
	left   time.Duration
	size   int64 // body size at which left is renewed
	target int64 // offset that the readers must reach
	slow   int   // number of readers before target
}

// await waits until all readers are at an offset, or patience ends. The caller holds the mutex,
// which await releases during the wait.
func (t *Transcript) await(offset int64) {
	p := &t.patience
	if size := t.body.Size(); size >= p.size {
		p.left = maxPatience
		p.size = size + t.limit.Bytes
	}
	p.left += t.stall.takeGained()

	p.target = offset
	p.slow = 0
	for r := range t.readers {
		if r.offset < offset {
			p.slow++
		}
	}
	if p.slow == 0 || p.left <= 0 {
		return
	}

	begun := time.Now()
	timer := time.NewTimer(p.left)
	defer timer.Stop()
	timedOut := false
	for p.slow > 0 && !timedOut {
		timedOut = t.sleepWriter(timer.C)
	}

	p.left -= time.Since(begun)
	p.slow = 0
}

// reached records that a reader has moved between two offsets. The mutex is held.
func (t *Transcript) reached(from, to int64) {
	p := &t.patience
	if p.slow > 0 && from < p.target && to >= p.target {
		p.slow--
		if p.slow == 0 {
			t.wakeWriter()
		}
	}
}
