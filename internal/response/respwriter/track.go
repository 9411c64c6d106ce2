package respwriter

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"time"

	"github.com/felixge/httpsnoop"
)

// Progress describes how much of a response has been written. [Writer] and gin's
// ResponseWriter implement it.
type Progress interface {
	// Written reports whether the final status was written or the connection was hijacked.
	Written() bool
	Status() int // final once Written is true
	Size() int   // body bytes
}

// A FlushTracker is a [Progress] that also records flushes.
type FlushTracker interface {
	// Flushed reports whether the response has been flushed.
	Flushed() bool
}

var _ FlushTracker = (*Writer)(nil)

// http2BufferSize is the size of the buffer in which net/http's HTTP/2 server collects a body.
const http2BufferSize = 4 << 10

// HTTP2HoldsHeader reports whether net/http's HTTP/2 server has not yet sent the header of a response.
// That server sends it at the first flush, or when its buffer overflows. The result is an estimate,
// because outer middleware can buffer, compress or flush the response.
func HTTP2HoldsHeader(p Progress) bool {
	tracker, ok := p.(FlushTracker)
	flushed := ok && tracker.Flushed()
	return !flushed && p.Size() <= http2BufferSize
}

// SentLength returns the Content-Length that the client received, or "" if there was none or
// it is unknown. The current header can differ: gin-contrib/gzip, for example, sets the
// length after the body, even if the body is incomplete.
func SentLength(w http.ResponseWriter, p Progress) string {
	if own, ok := p.(*Writer); ok {
		return own.length
	}
	if w.Header().Get("Content-Encoding") != "" {
		return ""
	}
	return w.Header().Get("Content-Length")
}

// Track returns a writer with the optional interfaces of w, and the progress of the response.
// If w already records its progress, Track returns w itself.
func Track(w http.ResponseWriter) (http.ResponseWriter, Progress) {
	if p, ok := w.(Progress); ok {
		return w, p
	}
	return Monitor(w)
}

// Monitor is like [Track], but it also wraps a framework's writer that records its own
// progress, so that the caller can use [Writer.Writing].
func Monitor(w http.ResponseWriter) (http.ResponseWriter, *Writer) {
	if v, ok := w.(anyView); ok {
		return w, v.writer()
	}

	t := new(Writer)
	wrapped := t.Wrap(w, nil)
	if _, ok := w.(Progress); ok {
		t.InheritProgress(w)
		return wrapped, t
	}

	if _, ok := w.(serverWriter); ok {
		switch v := wrapped.(type) {
		case viewFHR:
			return http1View{serverView{v.viewF}}, t
		case viewFP:
			return http2View{serverView(v)}, t
		}
	}

	if is[unwrapper](w) && !hasServerMethods(w) {
		return wrapped, t
	}
	return t.snoop(), t
}

// InheritProgress counts what outer middleware has already written, if outer records its [Progress].
func (w *Writer) InheritProgress(outer http.ResponseWriter) {
	if p, ok := outer.(Progress); ok && p.Written() {
		w.status = int32(p.Status())
		w.size = p.Size()
	}
}

// hasServerMethods reports whether w has a method of net/http's writers for which a plain view is
// not an exact match.
func hasServerMethods(w http.ResponseWriter) bool {
	return is[closeNotifier](w) || is[writeDeadliner](w) || is[errorFlusher](w)
}

// serverWriter is the method set that net/http's HTTP/1 and HTTP/2 writers have in common.
type serverWriter interface {
	io.StringWriter
	http.Flusher
	errorFlusher
	closeNotifier
	readDeadliner
	writeDeadliner
	EnableFullDuplex() error
}

// These views have exactly the methods of net/http's writers.
type (
	serverView struct{ viewF }
	http1View  struct{ serverView }
	http2View  struct{ serverView }
)

func (v serverView) server() serverWriter               { return v.w.Unwrap().(serverWriter) }
func (v serverView) Unwrap() http.ResponseWriter        { return v.w.Unwrap() }
func (v serverView) CloseNotify() <-chan bool           { return v.server().CloseNotify() }
func (v serverView) EnableFullDuplex() error            { return v.server().EnableFullDuplex() }
func (v serverView) SetReadDeadline(t time.Time) error  { return v.server().SetReadDeadline(t) }
func (v serverView) SetWriteDeadline(t time.Time) error { return v.server().SetWriteDeadline(t) }

func (v http1View) Hijack() (net.Conn, *bufio.ReadWriter, error) { return v.w.Hijack() }
func (v http1View) ReadFrom(src io.Reader) (int64, error)        { return v.w.ReadFrom(src) }
func (v http2View) Push(url string, o *http.PushOptions) error   { return v.w.push(url, o) }

// snoop preserves any combination of optional interfaces. It is the last choice because it
// allocates for every method.
func (w *Writer) snoop() http.ResponseWriter {
	return httpsnoop.Wrap(w.Unwrap(), httpsnoop.Hooks{
		WriteHeader: func(httpsnoop.WriteHeaderFunc) httpsnoop.WriteHeaderFunc { return w.WriteHeader },
		Write:       func(httpsnoop.WriteFunc) httpsnoop.WriteFunc { return w.Write },
		WriteString: func(httpsnoop.WriteStringFunc) httpsnoop.WriteStringFunc { return w.WriteString },
		ReadFrom:    func(httpsnoop.ReadFromFunc) httpsnoop.ReadFromFunc { return w.ReadFrom },
		Flush:       func(httpsnoop.FlushFunc) httpsnoop.FlushFunc { return viewF{view{w}}.Flush },
		FlushError:  func(httpsnoop.FlushErrorFunc) httpsnoop.FlushErrorFunc { return w.FlushError },
		Hijack:      func(httpsnoop.HijackFunc) httpsnoop.HijackFunc { return w.Hijack },
	})
}
