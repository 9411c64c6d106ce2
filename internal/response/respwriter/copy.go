package respwriter

import (
	"io"
	"sync"
)

// A copyBuffer has the size that io.Copy would allocate for each call.
type copyBuffer [32 << 10]byte

var copyBuffers = sync.Pool{New: func() any { return new(copyBuffer) }}

// Copy implements ReadFrom with the Write method of w. Other responses reuse its buffer, so w
// must not keep the bytes after Write has returned.
func Copy(w io.Writer, src io.Reader) (int64, error) {
	buffer := copyBuffers.Get().(*copyBuffer)
	defer copyBuffers.Put(buffer)

	withoutReadFrom := struct{ io.Writer }{w}
	return io.CopyBuffer(withoutReadFrom, src, buffer[:])
}
