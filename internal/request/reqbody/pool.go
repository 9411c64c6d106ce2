package reqbody

import (
	"errors"
	"fmt"
	"io"
	"math"

	"github.com/reqlock/reqlock/internal/guard/memlimit"
)

const (
	// SmallBody is the size above which a body is large. Outside a guard, no more is read.
	SmallBody = 1 << 20

	// largeMemory is the default bound of a guard's large bodies, beyond their first SmallBody bytes.
	largeMemory = 256 << 20
)

var (
	// ErrFull reports that other requests occupy the memory that a body needs.
	ErrFull = errors.New("the memory for request bodies is in use")

	// ErrLargeFull is an ErrFull that concerns only the large bodies of one guard. The process
	// still has memory.
	ErrLargeFull = fmt.Errorf("%w by the large bodies of this guard", ErrFull)
)

// A Pool bounds the bodies of one guard. Its methods are safe for concurrent use.
type Pool struct {
	maxBody    int64
	all, large *memlimit.Pool
}

// NewPool returns a Pool of size bytes for bodies of up to maxBody bytes. A size of 0 selects
// the default bounds, which always have room for one such body.
func NewPool(maxBody, size int64) *Pool {
	if size > 0 {
		return &Pool{min(maxBody, size-size/4), memlimit.Bodies.NewPool(size), new(memlimit.Total).NewPool(size)}
	}
	size = max(memlimit.DefaultLimit(), 2*min(maxBody, math.MaxInt64/2))
	return &Pool{maxBody, memlimit.Bodies.NewSharedPool(size), new(memlimit.Total).NewPool(max(largeMemory, maxBody))}
}

// MaxBody returns the size of the largest body.
func (p *Pool) MaxBody() int64 { return p.maxBody }

// resize changes the bytes that are counted for one body. It refuses to grow a body whose
// expected final size does not fit now, but it reserves nothing for bytes that may never arrive.
func (p *Pool) resize(from, to, expected int64) error {
	more := to - from
	moreLarge := largePart(to) - largePart(from)
	if more <= 0 {
		p.all.Add(more)
		p.large.Add(moreLarge)
		return nil
	}

	expected = max(expected, to)
	if !p.all.TryAdd(more, expected-to+p.spare(expected)) {
		return ErrFull
	}
	if expected > SmallBody && !p.large.TryAdd(moreLarge, largePart(expected)-largePart(to)) {
		p.all.Add(-more)
		return ErrLargeFull
	}
	return nil
}

func largePart(size int64) int64 { return max(size-SmallBody, 0) }

// spare returns the memory that a body of this size must leave free for smaller bodies.
func (p *Pool) spare(size int64) int64 {
	switch {
	case size > SmallBody:
		return p.all.Limit() / 4
	case size > 64<<10:
		return p.all.Limit() / 8
	case size > firstCapacity:
		return p.all.Limit() / 16
	}
	return 0
}

// An Account holds the buffers of one request in one guard. There is more than one buffer only
// if a callback replaces the body. The zero value is empty.
type Account struct {
	last *Buffer // start of a list that is linked by Buffer.previous
}

// Lend returns the body for a function that may call [Peek], which then uses the limits and
// the memory of p. Pass the body that the function leaves behind to [Account.TakeBack].
func (a *Account) Lend(body io.ReadCloser, p *Pool) io.ReadCloser {
	if absent(body) {
		return body
	}
	b, ok := body.(*Buffer)
	if !ok {
		b = &Buffer{body: body}
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	b.maxBody = p.maxBody
	if b.pool == nil { // otherwise this guard or an outer guard already counts b
		b.pool = p
		b.previous = a.last
		a.last = b
	}
	return b
}

// TakeBack returns the original body if nothing was read ahead, and otherwise body.
func (a *Account) TakeBack(body io.ReadCloser) io.ReadCloser {
	if b, ok := body.(*Buffer); ok && b == a.last && !b.peeked {
		a.last = b.previous
		b.pool = nil
		return b.body
	}
	return body
}

// DropCopies frees decompressed and recovered content. A later reader creates it again.
func (a *Account) DropCopies() {
	for b := a.last; b != nil; b = b.previous {
		b.mu.Lock()
		b.decompressed = nil
		b.mu.Unlock()
		_ = b.countCopy(0) // a smaller size always fits
	}
}

// Close returns all memory to the pool. The bodies remain readable.
func (a *Account) Close() {
	for a.last != nil {
		b := a.last
		b.mu.Lock()
		_ = b.countLocked(0, 0, 0)
		a.last = b.previous
		b.pool = nil
		b.mu.Unlock()
	}
}

// countData counts size bytes for the original body, which is expected to grow to declared bytes.
func (b *Buffer) countData(size, declared int64) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.countLocked(size, b.copyBytes, declared)
}

// countCopy counts size bytes for decompressed or recovered content.
func (b *Buffer) countCopy(size int64) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.countLocked(b.dataBytes, size, 0)
}

func (b *Buffer) countLocked(dataBytes, copyBytes, expected int64) error {
	from, to := b.dataBytes+b.copyBytes, dataBytes+copyBytes
	if b.pool == nil || from == to {
		return nil
	}
	err := b.pool.resize(from, to, expected)
	if err == nil {
		b.dataBytes, b.copyBytes = dataBytes, copyBytes
	}
	return err
}
