// Package blocks stores a response body as a sequence of separately compressed blocks. A reader
// decodes one block at a time, so its memory does not depend on the length of the response.
package blocks

import (
	"bytes"
	"encoding/binary"
	"errors"
	"runtime"
	"sync"
	"unsafe"

	"github.com/klauspost/compress/zstd"
)

const (
	// Size is the number of bytes up to which a block collects small writes. Larger blocks
	// compress slightly better, but each running response has an uncompressed block per feature.
	Size = 12 << 10

	// MaxSize is the size of the blocks into which a large write is split.
	MaxSize = 64 << 10
)

// ErrDamaged means that stored data is not a valid block.
var ErrDamaged = errors.New("blocks: the block is damaged")

// A Block is a part of a body with its flush points. Copies of a Block share their bytes, and
// must not modify them.
type Block struct {
	Size    int    // number of body bytes
	Data    []byte // the body bytes, or a Zstandard frame (RFC 8878) if shorter than Size
	Flushes []byte // uvarints: the distance of each flush point from the previous one, or from the start
}

// Compressed reports whether b.Data is compressed.
func (b Block) Compressed() bool { return len(b.Data) < b.Size }

// Stored returns the number of bytes that b needs in a store.
func (b Block) Stored() int64 { return int64(len(b.Data) + len(b.Flushes)) }

// Append appends the stored form of b: Size, len(Flushes) and len(Data) as uvarints, and then
// Flushes and Data.
func (b Block) Append(dst []byte) []byte {
	for _, n := range []int{b.Size, len(b.Flushes), len(b.Data)} {
		dst = binary.AppendUvarint(dst, uint64(n))
	}
	dst = append(dst, b.Flushes...)
	return append(dst, b.Data...)
}

// Parse reverses [Block.Append] for a block of up to [MaxSize] bytes at the start of stored. The
// block shares its memory with stored.
func Parse(stored string) (b Block, rest string, err error) {
	var numbers [3]int
	for i, limit := range []int{MaxSize, len(stored), len(stored)} {
		n, width := binary.Uvarint(view(stored))
		if width <= 0 || n > uint64(limit) {
			return Block{}, "", ErrDamaged
		}
		numbers[i] = int(n)
		stored = stored[width:]
	}
	size, flushesLen, dataLen := numbers[0], numbers[1], numbers[2]

	end := flushesLen + dataLen
	if end > len(stored) {
		return Block{}, "", ErrDamaged
	}
	b, err = FromFields(size, stored[flushesLen:end], stored[:flushesLen])
	return b, stored[end:], err
}

// FromFields checks the fields of a stored block. The block shares its memory with the strings.
func FromFields(size int, data, flushes string) (Block, error) {
	b := Block{size, view(data), view(flushes)}

	room := uint64(size) // body bytes after the previous flush point
	for rest := b.Flushes; len(rest) > 0; {
		distance, width := binary.Uvarint(rest)
		if width <= 0 || distance > room {
			return Block{}, ErrDamaged
		}
		rest = rest[width:]
		room -= distance
	}

	if len(data) > size {
		return Block{}, ErrDamaged
	}
	return b, nil
}

// view returns the bytes of s without a copy. They must not be modified.
func view(s string) []byte { return unsafe.Slice(unsafe.StringData(s), len(s)) }

// Join returns one uncompressed block with the content of all blocks.
func Join(all []Block) (Block, error) {
	if len(all) == 1 && !all[0].Compressed() {
		return all[0], nil
	}

	joined := Block{Size: Len(all)}
	joined.Data = make([]byte, joined.Size)
	start := 0   // offset of b in joined
	flushed := 0 // offset of the previous flush point in joined
	for _, b := range all {
		if err := b.decode(joined.Data[start : start+b.Size]); err != nil {
			return Block{}, err
		}

		for c := (Cursor{}); !c.AtEnd(b); {
			if span := c.Next(b); span.Flush {
				joined.Flushes = binary.AppendUvarint(joined.Flushes, uint64(start+span.To-flushed))
				flushed = start + span.To
			}
		}
		start += b.Size
	}
	return joined, nil
}

// Recompress returns one block with the content of all blocks, compressed as by [Block.Compress].
//
// Long bodies wait for each other while they are still compressed. Otherwise streams that end
// together would all wait for the codecs, each with its whole uncompressed body in memory.
func Recompress(all []Block) (Block, error) {
	if Len(all) > MaxSize {
		longBodies <- struct{}{}
		defer func() { <-longBodies }()
	}

	joined, err := Join(all)
	return joined.Compress(), err
}

// longBodies has one element for each long body that Recompress is working on.
var longBodies = make(chan struct{}, codecConcurrency)

// Len returns the number of body bytes in all blocks.
func Len(all []Block) (n int) {
	for _, b := range all {
		n += b.Size
	}
	return n
}

// MinCompressed is the size of the smallest block that is compressed.
const MinCompressed = 1 << 10

// Compress returns a compressed copy of b if that saves at least an eighth. Otherwise it returns b.
func (b Block) Compress() Block {
	if b.Size < MinCompressed || b.Compressed() {
		return b
	}
	if b.Size > MaxSize {
		b.Data = compress(b.Data)
		return b
	}

	last := memos.Get().(*memo)
	defer memos.Put(last)
	if !bytes.Equal(last.input, b.Data) {
		*last = memo{b.Data, compress(b.Data)}
	}
	b.Data = last.output
	return b
}

// A memo is the latest result of compress on one processor. One write of a handler usually
// closes equal blocks in resume, replay and join, which then share the work and the result.
type memo struct{ input, output []byte }

var memos = sync.Pool{New: func() any { return new(memo) }}

func compress(p []byte) []byte {
	frame := encoder.EncodeAll(p, make([]byte, 0, len(p)/8))
	if len(frame) > len(p)-len(p)/8 {
		return p
	}
	return bytes.Clone(frame)
}

// decode fills dst, which has b.Size bytes.
func (b Block) decode(dst []byte) error {
	if !b.Compressed() {
		copy(dst, b.Data)
		return nil
	}
	body, err := decoder.DecodeAll(b.Data, dst[:0:b.Size])
	if err != nil || len(body) != b.Size {
		return errors.Join(ErrDamaged, err)
	}
	copy(dst, body) // does nothing unless the decoder has moved the bytes
	return nil
}

// The codecs are safe for concurrent use and have no goroutines. They are not created on first
// use, because their channels would then belong to the testing/synctest bubble of that caller.
var encoder, decoder = newCodecs(codecConcurrency)

var codecConcurrency = min(runtime.GOMAXPROCS(0), 16)

func newCodecs(concurrency int) (*zstd.Encoder, *zstd.Decoder) {
	e, encoderErr := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(concurrency), zstd.WithEncoderLevel(zstd.SpeedFastest),
		zstd.WithWindowSize(128<<10), zstd.WithLowerEncoderMem(true), zstd.WithEncoderCRC(true), zstd.WithSingleSegment(true))
	d, decoderErr := zstd.NewReader(nil, zstd.WithDecoderConcurrency(concurrency), zstd.WithDecoderMaxMemory(MaxBody),
		zstd.WithDecodeAllCapLimit(true))
	if err := errors.Join(encoderErr, decoderErr); err != nil {
		panic(err)
	}
	e.EncodeAll([]byte{0}, nil) // creates the encoder's channel
	return e, d
}
