// Package detach limits how long a handler keeps running after its clients have left.
package detach

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/response/respwriter"
	"github.com/reqlock/reqlock/middleware/lock"
)

// ErrExpired is the cause with which such a handler's context is cancelled.
var ErrExpired = errors.New("reqlock: the handler ran too long after its client disconnected")

// IsDisconnect reports whether the cause of a request's context means that the client has left.
// net/http sets no cause, and quic-go sets the error that has closed its connection.
func IsDisconnect(cause error) bool {
	if cause == context.Canceled { // not errors.Is, which also matches the cause of signal.NotifyContext
		return true
	}
	if !errors.Is(cause, net.ErrClosed) {
		return false
	}

	// The connection to a store or the server's listener can be closed too.
	return !errors.Is(cause, lock.ErrLost) && !base.Is[*net.OpError](cause)
}

// An Owner holds the Timer of a request.
type Owner interface {
	// WriteFailed starts the Timer, because outer middleware can hide a disconnect from the context.
	WriteFailed()
}

// OwnerKey is the context key for the [Owner] in the outermost guard with WithDetach.
type OwnerKey struct{}

// A Timer is guarded by its owner's mutex, which must be held for every method. Unlike a
// [time.Timer], it never calls its function after Stop. A new Timer is stopped.
type Timer struct {
	Limit time.Duration // time for which a handler may run without clients

	lastRead func() time.Time // argument of Extend, or nil
	current  *time.Timer
}

// Extend raises the Limit to at least limit, even if the timer is running. If lastRead is not nil,
// it returns the time at which a resumed client last read the response.
func (t *Timer) Extend(limit time.Duration, lastRead func() time.Time) {
	t.Limit = max(t.Limit, limit)
	if lastRead != nil {
		t.lastRead = lastRead
	}
}

// Start starts a stopped timer. When the Limit has passed since both the start and the last read, the
// timer calls expire with mu held.
func (t *Timer) Start(mu *sync.Mutex, expire func()) {
	if t.current != nil {
		return
	}

	start := time.Now()
	var started *time.Timer
	started = time.AfterFunc(t.Limit, func() {
		mu.Lock()
		defer mu.Unlock()
		if t.current != started {
			return // The Timer was stopped or restarted.
		}

		withoutClients := time.Since(start)
		if t.lastRead != nil {
			withoutClients = min(withoutClients, time.Since(t.lastRead()))
		}
		if withoutClients < t.Limit {
			started.Reset(t.Limit - withoutClients)
			return
		}
		expire()
	})
	t.current = started
}

// Stop cancels the pending call, if there is one.
func (t *Timer) Stop() {
	if t.current != nil {
		t.current.Stop()
		t.current = nil
	}
}

// A Writer hides a failed connection from a handler that must continue without its client. It
// implements [respwriter.Hooks].
type Writer struct {
	respwriter.Passthrough
	out    respwriter.Writer
	ctx    context.Context
	unsent bool
}

// NewWriter returns a Writer and the ResponseWriter for the handler. After the connection has
// failed, writes are discarded. They succeed until ctx is cancelled.
func NewWriter(ctx context.Context, w http.ResponseWriter) (*Writer, http.ResponseWriter) {
	d := &Writer{Passthrough: respwriter.Passthrough{ResponseWriter: w}, ctx: ctx}
	d.out.InheritProgress(w)
	return d, d.out.Wrap(w, d)
}

// Unsent reports whether the client has missed a part of the response.
func (w *Writer) Unsent() bool { return w.unsent }

func (w *Writer) Write(p []byte) (int, error) {
	if !w.unsent {
		n, err := w.Passthrough.Write(p)
		w.noteResult(err)
		if !w.unsent {
			return n, err
		}
	}
	if err := context.Cause(w.ctx); err != nil {
		return 0, err
	}
	return len(p), nil
}

func (w *Writer) FlushError() error {
	if !w.unsent {
		err := w.Passthrough.FlushError()
		w.noteResult(err)
		if !w.unsent {
			return err
		}
	}
	return context.Cause(w.ctx)
}

// noteResult records whether a write or a flush has failed because of the connection.
func (w *Writer) noteResult(err error) {
	if !respwriter.IsConnectionError(err) {
		return
	}

	w.unsent = true
	if owner, ok := w.ctx.Value(OwnerKey{}).(Owner); ok {
		owner.WriteFailed()
	}
}

// SetWriteDeadline also hides a failed connection, which net/http closes after a write error.
func (w *Writer) SetWriteDeadline(t time.Time) error {
	err := w.Passthrough.SetWriteDeadline(t)
	if respwriter.IsConnectionError(err) {
		return context.Cause(w.ctx)
	}
	return err
}

func (w *Writer) WriteString(s string) (int, error)     { return w.Write([]byte(s)) }
func (w *Writer) ReadFrom(src io.Reader) (int64, error) { return respwriter.Copy(w, src) }
