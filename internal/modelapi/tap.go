package modelapi

import (
	"bufio"
	"cmp"
	"context"
	"io"
	"net"
	"net/http"
	"sync/atomic"

	"github.com/reqlock/reqlock/internal/response/respwriter"
)

// A Mode selects how much work a [Tap] does. Each mode includes the previous ones.
type Mode uint8

const (
	// Identify finds the [Format]. It reads only the first events of a stream.
	Identify Mode = iota
	// ReadStreams reads all events or lines of a stream, and no other body.
	ReadStreams
	// ReadAll reads the whole body for the [Result].
	ReadAll
	// HideUsage passes an event stream through a [Relay], and removes its Content-Length.
	HideUsage
)

// A Tap reads a response on its way to the client. All features of a guard share one Tap, so
// they agree about the format, and the body is parsed once. The zero value is ready to use. A
// Tap implements [respwriter.Hooks].
type Tap struct {
	respwriter.Passthrough
	out           *respwriter.Writer
	mode          Mode
	outerEncoding []string
	fromModel     bool   // set by ExpectModel
	unbuffered    bool   // set by DisableProxyBuffering
	onMessage     func() // set by OnMessage

	status  int // 0 until the header is final
	format  Format
	hasBody bool
	flushed bool
	reader  bodyReader // nil if the body is not read, or not read any more
	stream  *Stream    // the reader, if the body has events
	relay   *Relay     // the reader, if it also writes the response
	bare    *jsonBody  // reader of JSON that is declared as events, or nil
	scratch []byte     // buffer of WriteString

	outer  *Tap        // Tap of an outer guard on the same response, or nil
	header http.Header // header of the handler's writer, which identifies the response
	failed atomic.Bool // set by NoteFailure of this Tap or an inner one

	ended  bool
	result Result
}

type tapKey struct{}

// WithTap returns a context with a new Tap for one response.
func WithTap(ctx context.Context) context.Context {
	outer, _ := ctx.Value(tapKey{}).(*Tap)
	return context.WithValue(ctx, tapKey{}, &Tap{outer: outer})
}

// SetResponse receives the headers of the guard's client and of its handler, before that handler runs. If an
// outer handler has called the guard with a writer of its own, t passes no failure to the outer Tap.
func (t *Tap) SetResponse(client, handler http.Header) {
	t.header = handler
	if t.outer != nil && !respwriter.SameHeader(t.outer.header, client) {
		t.outer = nil
	}
}

// TapFrom returns the Tap of ctx. Outside a guard, it returns a new Tap.
func TapFrom(ctx context.Context) *Tap {
	if t, ok := ctx.Value(tapKey{}).(*Tap); ok {
		return t
	}
	return new(Tap)
}

// Wrap returns a writer that passes the response through t to w. Each feature wraps its own
// writer before the handler runs. Only the last wrapper reads, because it receives the handler's
// bytes before any feature has changed them. The highest mode applies.
func (t *Tap) Wrap(w http.ResponseWriter, mode Mode) http.ResponseWriter {
	if t.out != nil {
		t.out.RemoveHooks()
	}

	t.ResponseWriter = w
	t.out = new(respwriter.Writer)
	t.mode = max(t.mode, mode)
	t.outerEncoding = w.Header()["Content-Encoding"]
	return t.out.Wrap(w, t)
}

// ExpectModel declares that the request calls a model. A body that is only an error is then
// incomplete. For other requests, such a body can be the final result, as for a declined card.
func (t *Tap) ExpectModel() { t.fromModel = true }

// DisableProxyBuffering adds "X-Accel-Buffering: no" to an event stream that lacks this header.
// Otherwise nginx delays the events.
func (t *Tap) DisableProxyBuffering() { t.unbuffered = true }

// OnMessage makes t call f for each event or JSON line of a stream, except for comments and
// keep-alive events. Call it before the handler runs.
func (t *Tap) OnMessage(f func()) { t.onMessage = f }

// ReadsStream reports whether t reads a stream of events or JSON lines.
func (t *Tap) ReadsStream() bool { return t.streamDecoder() != nil }

// InUse reports whether a feature has called Wrap. OnFinal does not count.
func (t *Tap) InUse() bool { return t.out != nil && t.mode != ReadStreams }

// Format returns the format of the response so far. When the wrapped writer receives a call,
// the format already includes that call.
func (t *Tap) Format() Format {
	f := t.format
	if t.stream != nil {
		f.API = t.stream.decoder.likelyAPI()
	}
	return f
}

// Peek returns the result of a stream of events or JSON lines so far, without ending the response.
func (t *Tap) Peek() Result {
	if d := t.streamDecoder(); d != nil {
		snapshot := *d // streamResult treats the latest event as the last one, and can mark the decoder as failed.
		return snapshot.streamResult(false)
	}
	return Result{}
}

// streamDecoder returns nil unless t reads a stream of events or JSON lines.
func (t *Tap) streamDecoder() *decoder {
	if t.stream != nil {
		return &t.stream.decoder
	}
	if body, ok := t.reader.(*jsonBody); ok && t.format.Framing == JSONLines && !body.foreign {
		return &body.decoder
	}
	return nil
}

// InEvent reports whether an event stream has stopped inside an event.
func (t *Tap) InEvent() bool { return t.stream != nil && t.stream.parser.InEvent() }

// End returns the result after the handler has returned or panicked. The first call sends any
// bytes that were held back.
func (t *Tap) End() Result {
	if t.ended {
		return t.result
	}
	t.ended = true
	t.out.RemoveHooks()

	t.commit(http.StatusOK)
	if !t.hasBody {
		t.chooseReader()
	}

	t.result = endBody(t.reader, t.status, t.Header(), t.hasBody)
	if t.fromModel && t.result.Failed {
		t.result.Complete = false
	}
	if t.bare != nil && !t.result.HasAnswer {
		t.result.Rejected = t.bare.end().Rejected
	}

	t.release()
	return t.result
}

// NoteFailure records that the handler has reported a failure. That matters only if a stream has begun
// with a success, and has not reached its final event.
//
// The innermost Tap that reads the response decides for the outer ones, because a Sharer between two
// guards passes the response on later, on another goroutine.
func (t *Tap) NoteFailure() {
	if t.out == nil && t.outer != nil {
		t.outer.NoteFailure()
		return
	}
	if !t.isSuccessfulStream() || t.atFinalEvent() {
		return
	}

	for tap := t; tap != nil; tap = tap.outer {
		tap.failed.Store(true)
	}
}

// FailedInStream reports whether the handler has reported a failure during a stream; see NoteFailure.
func (t *Tap) FailedInStream() bool { return t.failed.Load() && t.isSuccessfulStream() }

// isSuccessfulStream reports whether the response has begun as a stream, without an error status.
func (t *Tap) isSuccessfulStream() bool {
	isStream := t.format.Framing == Events || (t.flushed && t.format.Framing != JSON)
	return isStream && t.status < http.StatusBadRequest
}

func (t *Tap) WriteHeader(status int) {
	if status >= http.StatusBadRequest {
		t.NoteFailure()
	}
	if !respwriter.Informational(status) {
		t.commit(status)
	}
	t.Passthrough.WriteHeader(status)
}

func (t *Tap) Write(p []byte) (int, error) {
	t.commit(http.StatusOK)
	if !t.hasBody && len(p) > 0 {
		t.startBody(p)
	}

	if t.bare != nil {
		_, _ = t.bare.Write(p)
	}
	if t.relay != nil {
		return t.relay.Write(p)
	}
	t.read(p)
	return t.Passthrough.Write(p)
}

func (t *Tap) WriteString(s string) (n int, err error) {
	for !t.ignoresRest() {
		t.scratch = append(t.scratch[:0], s[n:min(n+maxHeld, len(s))]...)
		written, err := t.Write(t.scratch)
		n += written
		if err != nil || n == len(s) {
			return n, err
		}
	}

	written, err := t.Passthrough.WriteString(s[n:])
	return n + written, err
}

func (t *Tap) ReadFrom(src io.Reader) (int64, error) {
	return respwriter.Copy(t, src)
}

func (t *Tap) FlushError() error {
	t.commit(http.StatusOK)
	t.flushed = true
	return t.Passthrough.FlushError()
}

func (t *Tap) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	t.release()
	conn, rw, err := t.Passthrough.Hijack()
	if err == nil {
		t.status = cmp.Or(t.status, http.StatusSwitchingProtocols)
		t.hasBody = true
		t.format = Format{}
		t.reader = nil
		t.stream = nil
		t.relay = nil
	}
	return conn, rw, err
}

// commit reads the final header before outer middleware can change it. Only the first call has
// an effect.
func (t *Tap) commit(status int) {
	if t.status != 0 {
		return
	}
	t.format = formatOf(status, t.Header(), t.outerEncoding)
	t.status = status

	if t.mode == HideUsage && t.format.AcceptsEvents() {
		t.Header().Del("Content-Length")
	}
	if t.unbuffered && t.format.Framing == Events && headerValues(t.Header(), "X-Accel-Buffering") == nil {
		t.Header().Set("X-Accel-Buffering", "no")
	}
}

func (t *Tap) startBody(start []byte) {
	t.format = t.format.sniff(t.Header(), start)
	t.hasBody = true
	if t.mode >= ReadAll && t.format.Framing == Events && start[0] == '{' {
		t.bare = newJSONBody(true) // Some servers send an error in place of the events.
	}

	t.chooseReader()
	if t.relay != nil && !t.out.Written() {
		t.Passthrough.WriteHeader(t.status) // The relay can hold the first bytes back.
	}
}

// reads reports whether a Tap in mode m reads a body with the framing f.
func (m Mode) reads(f Framing) bool {
	switch m {
	case Identify:
		return f == Events
	case ReadStreams:
		return f == Events || f == JSONLines
	default:
		return true
	}
}

func (t *Tap) chooseReader() {
	if !t.mode.reads(t.format.Framing) {
		return
	}

	t.reader = newBodyReader(t.format)
	t.stream, _ = t.reader.(*Stream)
	if d := t.streamDecoder(); d != nil {
		d.onMessage = t.onMessage
	}
	if t.stream != nil && t.mode == HideUsage && t.Header().Get("Content-Length") == "" {
		t.relay = &Relay{Stream: t.stream, HideUsage: true, dst: t.ResponseWriter}
	}
}

// read passes p to the reader of the body, if there is one. In the mode Identify, the Tap stops
// reading when the format is final.
func (t *Tap) read(p []byte) {
	if t.reader == nil {
		return
	}
	if t.mode != Identify {
		_, _ = t.reader.Write(p)
		return
	}

	formatIsFinal := t.stream.identify(p)
	if formatIsFinal {
		t.format = t.Format()
		t.reader = nil
		t.stream = nil
	}
}

func (t *Tap) ignoresRest() bool { return t.hasBody && t.reader == nil }

func (t *Tap) release() {
	if t.relay != nil {
		_ = t.relay.Release() // An error means that the client is gone.
	}
}

// OnFinal is like [Tap.Wrap]. It calls f once, before w receives an event after which a client can
// treat the answer as ended: an end marker, the last finish reason or an error.
func (t *Tap) OnFinal(w http.ResponseWriter, f func()) http.ResponseWriter {
	watcher := &finalWatcher{Passthrough: respwriter.Passthrough{ResponseWriter: w}, tap: t, f: f}
	return t.Wrap(watcher.out.Wrap(w, watcher), ReadStreams)
}

// A finalWatcher is between a Tap and the client, so the Tap has read the bytes of each write.
// While a Tap reads a body, it calls only Write.
type finalWatcher struct {
	respwriter.Passthrough
	out respwriter.Writer
	tap *Tap
	f   func() // nil after the call
}

func (w *finalWatcher) Write(p []byte) (int, error) {
	if w.f != nil && w.tap.atFinalEvent() {
		w.f()
		w.f = nil
	}
	return w.Passthrough.Write(p)
}

func (t *Tap) atFinalEvent() bool {
	d := t.streamDecoder()
	if d == nil {
		return false
	}
	return d.sawEndMarker || d.failed || (d.endMarkerOptional && d.allChoicesFinished())
}
