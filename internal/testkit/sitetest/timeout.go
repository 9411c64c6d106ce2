package sitetest

import (
	"bufio"
	"bytes"
	"context"
	"maps"
	"net"
	"net/http"
	"sync"
	"time"
)

// A TimeoutKind is the way in which the writer of [Timeout] holds the server's writer.
type TimeoutKind string

const (
	Embedding  TimeoutKind = "embedding"
	Unwrapping TimeoutKind = "unwrapping"
	Private    TimeoutKind = "private" // as in go-zero
)

// TimedOut is the body of the 503 that [Timeout] sends.
const TimedOut = "timed out"

// Timeout is timeout middleware as applications write it. It runs next on a second goroutine, recovers
// from its panics, and returns after limit or a disconnect. It buffers the response until a flush. Its
// mutex protects writes, but neither flushes nor hijacks.
func Timeout(kind TimeoutKind, limit time.Duration, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), limit)
		defer cancel()

		tw := &timeoutWriter{server: w, header: http.Header{}}
		done := make(chan struct{})
		go func() {
			defer close(done)
			defer tw.recoverWith500()
			next.ServeHTTP(tw.as(kind), r.WithContext(ctx))
		}()

		select {
		case <-done:
			tw.send()
		case <-ctx.Done():
			tw.timeOut()
		}
	})
}

type timeoutWriter struct {
	server http.ResponseWriter
	header http.Header

	mu       sync.Mutex
	status   int
	body     bytes.Buffer
	started  bool // whether the server has a status
	timedOut bool
}

func (w *timeoutWriter) Header() http.Header { return w.header }

func (w *timeoutWriter) WriteHeader(status int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.status == 0 {
		w.status = status
	}
}

func (w *timeoutWriter) Write(p []byte) (int, error) {
	w.WriteHeader(http.StatusOK)

	w.mu.Lock()
	defer w.mu.Unlock()
	if w.timedOut {
		return 0, http.ErrHandlerTimeout
	}
	return w.body.Write(p)
}

func (w *timeoutWriter) Flush() {
	w.send()
	_ = http.NewResponseController(w.server).Flush()
}

func (w *timeoutWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	return http.NewResponseController(w.server).Hijack()
}

func (w *timeoutWriter) recoverWith500() {
	if recover() != nil {
		w.WriteHeader(http.StatusInternalServerError)
	}
}

// send passes the buffered response to the server.
func (w *timeoutWriter) send() {
	w.WriteHeader(http.StatusOK)

	w.mu.Lock()
	defer w.mu.Unlock()
	if w.timedOut {
		return
	}
	if !w.started {
		w.started = true
		maps.Copy(w.server.Header(), w.header)
		w.server.WriteHeader(w.status)
	}
	_, _ = w.body.WriteTo(w.server)
}

func (w *timeoutWriter) timeOut() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timedOut = true
	if !w.started {
		w.server.WriteHeader(http.StatusServiceUnavailable)
		_, _ = w.server.Write([]byte(TimedOut))
	}
}

func (w *timeoutWriter) as(kind TimeoutKind) http.ResponseWriter {
	switch kind {
	case Embedding:
		return embeddingWriter{w, embeddedServer{w.server}}
	case Unwrapping:
		return unwrappingWriter{w}
	}
	return w
}

type (
	embeddingWriter struct {
		*timeoutWriter
		embeddedServer
	}
	embeddedServer   struct{ http.ResponseWriter } // one level deeper, so that timeoutWriter's methods win
	unwrappingWriter struct{ *timeoutWriter }
)

func (w unwrappingWriter) Unwrap() http.ResponseWriter { return w.server }
