package redistest

import (
	"bytes"
	"context"
	"io"
	"net"
	"time"

	"github.com/reqlock/reqlock/internal/base"
)

// A link is one connection through a [Proxy].
type link struct {
	proxy  *Proxy
	client net.Conn
	cancel context.CancelFunc

	// guarded by proxy.mu
	server net.Conn // nil until connected
	lost   bool     // whether the link dropped data or was never connected
}

// A chunk is the result of one read, in transit to the other side. A chunk without data marks the
// end of the stream.
type chunk struct {
	due  time.Time
	data []byte
}

const (
	chunkSize = 16 << 10
	// maxChunks limits the data in transit. At the limit, the proxy stops reading and the sender's
	// socket fills up, as on a real network.
	maxChunks = 4096
)

// serve connects to the server and returns when both directions have ended or
// the link was cut.
func (l *link) serve(ctx context.Context) {
	server, ok := l.connect(ctx)
	if !ok {
		return
	}
	replied := make(chan struct{})
	l.proxy.wg.Go(func() {
		defer close(replied)
		l.forward(ctx, server, l.client, true)
	})
	l.forward(ctx, l.client, server, false)
	<-replied
}

// connect dials the server. If that fails, it resets the link.
func (l *link) connect(ctx context.Context) (net.Conn, bool) {
	server, err := new(net.Dialer).DialContext(ctx, "tcp", *l.proxy.target.Load())
	l.proxy.mu.Lock()
	defer l.proxy.mu.Unlock()
	if err != nil {
		l.cut()
		return nil, false
	}

	l.server = server
	if ctx.Err() != nil { // cut while it was connecting
		l.cut()
		return nil, false
	}
	return server, true
}

// discard replaces serve while the proxy is a black hole.
func (l *link) discard(context.Context) { _, _ = io.Copy(io.Discard, l.client) }

// forward forwards the data of one direction, and then the end of the stream.
func (l *link) forward(ctx context.Context, from, to net.Conn, replies bool) {
	line := make(chan chunk, maxChunks)
	l.proxy.wg.Go(func() { l.receive(ctx, from, line, replies) })

	for {
		var p chunk
		select {
		case p = <-line:
		case <-ctx.Done():
			return
		}

		delivered, err := l.arrive(ctx, p, replies)
		switch {
		case err != nil:
			return
		case p.data == nil && !delivered:
			<-ctx.Done() // The close is never forwarded to the other side.
			return
		case p.data == nil:
			_ = to.(*net.TCPConn).CloseWrite()
			return
		case !delivered:
			continue
		}

		if !replies {
			if wait := l.proxy.admit(len(p.data)); wait > 0 && !base.Sleep(ctx, wait) {
				return
			}
		}

		if _, err := to.Write(p.data); err != nil {
			l.proxy.mu.Lock()
			l.cut()
			l.proxy.mu.Unlock()
			return
		}
	}
}

// receive reads chunks and queues them. It does not wait for earlier chunks to be delivered, so
// that latency does not reduce throughput.
func (l *link) receive(ctx context.Context, from net.Conn, line chan<- chunk, replies bool) {
	buf := make([]byte, chunkSize)
	send := func(data []byte) {
		p := l.proxy
		p.mu.Lock()
		due := time.Now().Add(p.delay)
		if replies && p.lateText != nil && bytes.Contains(data, p.lateText) {
			due = due.Add(p.late)
		}
		p.mu.Unlock()
		select {
		case line <- chunk{due, data}:
		case <-ctx.Done():
		}
	}

	for {
		n, err := from.Read(buf)
		if n > 0 {
			send(bytes.Clone(buf[:n]))
		}
		if err != nil {
			send(nil)
			return
		}
	}
}

// arrive waits until a chunk is due, and reports whether it must be delivered or dropped.
func (l *link) arrive(ctx context.Context, what chunk, reply bool) (delivered bool, err error) {
	if d := time.Until(what.due); d > 0 {
		select {
		case <-time.After(d):
		case <-ctx.Done():
			return false, ctx.Err()
		}
	}

	p := l.proxy
	for {
		p.mu.Lock()
		held := p.held
		if held == nil {
			lost := p.blackHole || reply && p.dropReplies
			l.lost = l.lost || lost
			lost = lost || reply && p.lose != nil && bytes.Contains(what.data, p.lose)
			p.mu.Unlock()
			return !lost, nil
		}
		p.mu.Unlock()

		select {
		case <-held:
		case <-ctx.Done():
			return false, ctx.Err()
		}
	}
}

// cut resets both connections. The caller holds proxy.mu.
func (l *link) cut() {
	for _, c := range []net.Conn{l.client, l.server} {
		if c != nil {
			_ = c.(*net.TCPConn).SetLinger(0)
		}
	}
	l.close()
}

// close closes both connections gracefully, so that buffered data is still sent. The caller holds
// proxy.mu.
func (l *link) close() {
	l.cancel()
	_ = l.client.Close()
	if l.server != nil {
		_ = l.server.Close()
	}
}
