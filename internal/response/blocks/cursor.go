package blocks

import (
	"encoding/binary"
	"slices"
)

// A Cursor reads one block from flush point to flush point. The block may grow or be compressed
// between two calls. The zero value is at the start of a block.
type Cursor struct {
	offset    int    // offset of the next body byte
	flushed   int    // offset of the previous flush point
	nextFlush int    // index in Block.Flushes
	decoded   []byte // body of a compressed block; empty until it is needed
}

// A Span is a range of a block's body. It can be empty.
type Span struct {
	From, To int
	Flush    bool // whether a flush point follows
}

// Reset prepares c for another block.
func (c *Cursor) Reset() { *c = Cursor{decoded: c.decoded[:0]} }

// AtEnd reports whether c has passed all bytes and flush points of b.
func (c *Cursor) AtEnd(b Block) bool { return c.offset == b.Size && c.nextFlush == len(b.Flushes) }

// Next advances to the next flush point, or to the end of b.
func (c *Cursor) Next(b Block) Span {
	span := Span{From: c.offset, To: b.Size}
	if distance, width := binary.Uvarint(b.Flushes[c.nextFlush:]); width > 0 {
		c.nextFlush += width
		c.flushed += int(distance)
		span.To = c.flushed
		span.Flush = true
	}
	c.offset = span.To
	return span
}

// Bytes returns the body bytes of a span. They are valid until Reset, and must not be modified.
func (c *Cursor) Bytes(b Block, span Span) ([]byte, error) {
	if !b.Compressed() {
		c.decoded = nil // A reader that has caught up may never need the buffer again.
		return b.Data[span.From:span.To:span.To], nil
	}
	if len(c.decoded) == 0 {
		body := slices.Grow(c.decoded, b.Size)[:b.Size]
		if err := b.decode(body); err != nil {
			return nil, err
		}
		c.decoded = body
	}
	return c.decoded[span.From:span.To:span.To], nil
}

// Each calls f for all spans of b, and stops at the first error.
func (c *Cursor) Each(b Block, f func(p []byte, flush bool) error) error {
	c.Reset()
	for !c.AtEnd(b) {
		span := c.Next(b)
		p, err := c.Bytes(b, span)
		if err != nil {
			return err
		}
		if err := f(p, span.Flush); err != nil {
			return err
		}
	}
	return nil
}
