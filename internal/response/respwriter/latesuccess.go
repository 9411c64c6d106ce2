package respwriter

import (
	"context"
	"io"
	"mime"
	"net/http"
	"strings"

	"github.com/reqlock/reqlock/internal/base/jsonscan"
)

// A LateSuccess is a 2xx response that a handler has begun after its context had ended. It scans
// the body, because such a handler has either finished its work or reacts to the cancellation.
//
// All exported methods accept a nil LateSuccess, which stands for any other response.
type LateSuccess struct {
	status  int
	broken  bool // whether the handler has flushed, or a write has failed
	scanner jsonscan.Scanner
	values  topLevel
}

// NewLateSuccess must be called before a handler begins its response. ctx is the handler's context.
// The result is nil for an ordinary response.
func NewLateSuccess(ctx context.Context, status int) *LateSuccess {
	if status/100 != 2 || ctx.Err() == nil {
		return nil
	}
	return &LateSuccess{status: status}
}

// Status returns the status of the response, or 0.
func (l *LateSuccess) Status() int {
	if l == nil {
		return 0
	}
	return l.status
}

// Wrote records a write of p, and its error.
func (l *LateSuccess) Wrote(p []byte, err error) {
	if l != nil {
		l.scanner.Scan(p, &l.values)
		l.broken = l.broken || err != nil
	}
}

// WroteString is like Wrote for a string.
func (l *LateSuccess) WroteString(s string, err error) {
	if l != nil {
		l.Wrote([]byte(s), err)
	}
}

// Flushed records a flush.
func (l *LateSuccess) Flushed() {
	if l != nil {
		l.broken = true
	}
}

// InOnePiece reports whether the handler has never flushed, and all its writes have succeeded.
func (l *LateSuccess) InOnePiece() bool { return l != nil && !l.broken }

// IsJSONDocument reports whether the body is one complete object or array, and h declares it as
// JSON. Call it after the handler has returned.
func (l *LateSuccess) IsJSONDocument(h http.Header) bool {
	if l == nil || !DeclaresJSON(h) {
		return false
	}
	err := l.scanner.End()
	l.broken = l.broken || err != nil // End reports the error only once, and nested guards share l.
	return !l.broken && l.values.count == 1 && l.values.isContainer
}

// DeclaresJSON reports whether the Content-Type is JSON.
func DeclaresJSON(h http.Header) bool {
	kind, _, _ := mime.ParseMediaType(h.Get("Content-Type"))
	return kind == "application/json" || strings.HasSuffix(kind, "+json")
}

// LateSuccess returns the response of the handler from [Writer.DiscardLateError], or nil.
func (w *Writer) LateSuccess() *LateSuccess {
	if !w.Written() { // For example, the source of ReadFrom was empty.
		return nil
	}
	return w.late
}

// begin precedes each call that can send the header.
func (w *Writer) begin(status int) {
	if w.handler != nil && !w.Written() {
		w.late = NewLateSuccess(w.handler, status)
	}
}

// copyLate passes src through Write, so that the body is scanned.
func (w *Writer) copyLate(src io.Reader) (int64, error) {
	n, err := Copy(w, src)
	w.late.Wrote(nil, err)
	return n, err
}

// topLevel counts the JSON values that are not part of another value.
type topLevel struct {
	count       int
	isContainer bool // whether the last one is an object or an array
}

// Visit implements [jsonscan.Visitor].
func (t *topLevel) Visit(v *jsonscan.Value) {
	if v.Depth == 0 {
		t.count++
		t.isContainer = v.Kind == jsonscan.Object || v.Kind == jsonscan.Array
	}
}
