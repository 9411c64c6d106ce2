package bubble

import (
	"bytes"
	"io"
	"net"
	"os"
	"syscall"
	"time"
)

// A conn is one end of an in-memory TCP connection. Its buffer has no limit, so Write never blocks.
// Only one goroutine may read it at a time.
type conn struct {
	route   *route
	peer    *conn
	changed chan struct{} // wakes Read

	// The fields below are guarded by route.mu.
	sendDelay     *time.Duration // the route's delay in the direction of peer
	received      []segment      // unread segments, in order
	held          bool           // whether Read must ignore received
	err           error          // the result of all further calls
	readDeadline  time.Time
	writeDeadline time.Time
}

// A segment is the data of one Write. A segment without data ends the stream.
type segment struct {
	data    []byte
	arrival time.Time
}

func (c *conn) Read(p []byte) (int, error) {
	for {
		n, next, err := c.tryRead(p)
		if n > 0 || err != nil || len(p) == 0 {
			return n, err
		}

		var due <-chan time.Time
		if !next.IsZero() {
			due = time.After(time.Until(next))
		}
		select {
		case <-c.changed:
		case <-due:
		}
	}
}

// tryRead does not block. If nothing has arrived, next is the time of the next attempt, or zero.
func (c *conn) tryRead(p []byte) (n int, next time.Time, err error) {
	c.route.mu.Lock()
	defer c.route.mu.Unlock()

	if err := c.check("read", c.readDeadline); err != nil {
		return 0, next, err
	}
	if c.held || len(c.received) == 0 {
		return 0, c.readDeadline, nil
	}

	first := &c.received[0]
	switch {
	case !c.readDeadline.IsZero() && c.readDeadline.Before(first.arrival):
		return 0, c.readDeadline, nil
	case time.Now().Before(first.arrival):
		return 0, first.arrival, nil
	case first.data == nil:
		return 0, next, io.EOF
	}

	n = copy(p, first.data)
	first.data = first.data[n:]
	if len(first.data) == 0 {
		c.received = c.received[1:]
	}
	return n, next, nil
}

func (c *conn) Write(p []byte) (int, error) {
	c.route.mu.Lock()
	defer c.route.mu.Unlock()
	if err := c.check("write", c.writeDeadline); err != nil {
		return 0, err
	}
	if len(p) > 0 {
		c.send(bytes.Clone(p))
	}
	return len(p), nil
}

// Close lets the peer read what was already written, as TCP does.
func (c *conn) Close() error {
	c.route.mu.Lock()
	defer c.route.mu.Unlock()
	if c.err == nil {
		c.send(nil)
	}
	c.fail(net.ErrClosed)

	if c.peer.err != nil {
		delete(c.route.clients, c)
		delete(c.route.clients, c.peer)
	}
	return nil
}

func (c *conn) SetDeadline(t time.Time) error {
	_ = c.SetReadDeadline(t)
	return c.SetWriteDeadline(t)
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.route.mu.Lock()
	defer c.route.mu.Unlock()
	c.readDeadline = t
	c.wake()
	return nil
}

func (c *conn) SetWriteDeadline(t time.Time) error {
	c.route.mu.Lock()
	defer c.route.mu.Unlock()
	c.writeDeadline = t
	return nil
}

func (c *conn) LocalAddr() net.Addr  { return c.route.addr }
func (c *conn) RemoteAddr() net.Addr { return c.route.addr }

// The methods below must be called with route.mu held.

func (c *conn) check(op string, deadline time.Time) error {
	switch {
	case c.err != nil:
		return &net.OpError{Op: op, Net: "tcp", Err: c.err}
	case !deadline.IsZero() && !time.Now().Before(deadline):
		return &net.OpError{Op: op, Net: "tcp", Err: os.ErrDeadlineExceeded}
	}
	return nil
}

func (c *conn) send(data []byte) {
	if c.peer.err == nil {
		c.peer.received = append(c.peer.received, segment{data, time.Now().Add(*c.sendDelay)})
		c.peer.wake()
	}
}

func (c *conn) hold(held bool) {
	c.held = held
	c.wake()
}

func (c *conn) reset() {
	if c.err == nil {
		c.fail(syscall.ECONNRESET)
	}
}

func (c *conn) fail(err error) {
	c.err, c.received = err, nil
	c.wake()
}

func (c *conn) wake() {
	select {
	case c.changed <- struct{}{}:
	default:
	}
}
