package modelapi

import (
	"io"

	"github.com/reqlock/reqlock/internal/modelapi/sse"
)

// maxHeld is the size up to which a Relay holds an unfinished event back.
const maxHeld = 64 << 10

// A Relay is a [Stream] that also forwards the events, byte for byte. It holds each event back
// until the event has ended. An event of more than 64 KiB is forwarded while it arrives.
type Relay struct {
	*Stream

	// HideUsage drops the chunk that stream_options.include_usage adds to a stream.
	HideUsage bool

	dst      io.Writer
	err      error // first error of dst
	buf      []byte
	ready    int  // bytes of buf that can be forwarded
	oversize bool // the current event is not held back
	dropped  bool // the previous event was dropped
}

// Write reads p and forwards the events that p completes. After an error of the destination,
// Write returns that error but still reads p, because p can contain the usage.
func (r *Relay) Write(p []byte) (int, error) {
	for rest := p; len(rest) > 0; {
		token := r.next(rest)
		r.add(token.Kind, rest[:token.Len])
		rest = rest[token.Len:]
		if r.ready > maxHeld {
			r.forward()
		}
	}

	r.forward()
	if r.err != nil {
		return 0, r.err
	}
	return len(p), nil
}

// Release forwards the unfinished event, if there is one.
func (r *Relay) Release() error {
	r.ready = len(r.buf)
	r.forward()
	return r.err
}

func (r *Relay) add(kind sse.Kind, raw []byte) {
	r.buf = append(r.buf, raw...)
	r.oversize = r.oversize || len(r.buf)-r.ready > maxHeld
	if kind == sse.End {
		r.dropped = r.HideUsage && r.decoder.usageOnly && !r.oversize
		r.oversize = false
	}
	switch {
	case kind != sse.Part && r.dropped:
		r.buf = r.buf[:r.ready]
	case kind != sse.Part || r.oversize:
		r.ready = len(r.buf)
	}
}

func (r *Relay) forward() {
	if r.ready == 0 {
		return
	}
	if r.err == nil {
		_, r.err = r.dst.Write(r.buf[:r.ready])
	}
	r.buf = append(r.buf[:0], r.buf[r.ready:]...)
	r.ready = 0
}
