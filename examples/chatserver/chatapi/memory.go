package chatapi

import (
	"errors"
	"io"

	"golang.org/x/sync/semaphore"
)

// bodyMemory bounds the bodies that ReadBody returns. A guard bounds only the bodies that it
// reads itself, and this server reads them earlier.
var bodyMemory = semaphore.NewWeighted(256 << 20)

// uncounted is the part of each body that is always admitted.
const uncounted = 64 << 10

var errNoMemory = errors.New("too many large request bodies are in memory")

// A meter takes bodyMemory for the bytes that are written to it.
type meter struct{ written, taken int64 }

func (m *meter) Write(p []byte) (int, error) {
	m.written += int64(len(p))
	more := max(m.written-uncounted-m.taken, 0)
	if !bodyMemory.TryAcquire(more) {
		return 0, errNoMemory
	}
	m.taken += more
	return len(p), nil
}

func (m *meter) readAll(r io.Reader) ([]byte, error) { return io.ReadAll(io.TeeReader(r, m)) }

func (m *meter) release() { bodyMemory.Release(m.taken) }
