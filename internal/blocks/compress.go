package blocks

import (
	"bytes"
	"errors"
	"runtime"

	"github.com/klauspost/compress/zstd"
)

// MinCompressed is the size of the smallest block that is compressed.
const MinCompressed = 1 << 10

// Compress returns a compressed copy of b if that saves at least an eighth. Otherwise it returns b.
func (b Block) Compress() Block {
	if b.Size < MinCompressed || b.Compressed() {
		return b
	}
	frame := encoder.EncodeAll(b.Data, make([]byte, 0, b.Size/8))
	if len(frame) > b.Size-b.Size/8 {
		return b
	}
	return Block{b.Size, bytes.Clone(frame), b.Flushes}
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
var encoder, decoder = newCodecs(min(runtime.GOMAXPROCS(0), 16))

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
