package lag

import (
	"errors"
	"net"
	"os"
	"time"
)

// lastRead is the deadline of a read that only collects data that has already arrived.
const lastRead = time.Millisecond

// A Conn is a connection whose deadlines grow with the lag. A read fails only if no data has arrived
// by the end of the longer wait.
//
// A deadline applies to later calls. It does not interrupt a running Read or Write, and must not be
// set concurrently with one in the same direction. Close interrupts both.
type Conn struct {
	net.Conn

	read        budget
	readLimited bool

	// A write cannot be divided into steps, because a timeout breaks a TLS connection.
	write        *Timer
	writeTimeout time.Duration // rest of the timeout; 0 without a deadline
}

// NewConn wraps conn, which must have no deadline.
func NewConn(conn net.Conn) *Conn {
	return &Conn{Conn: conn, write: NewTimer(func(error) { _ = conn.SetWriteDeadline(time.Now()) })}
}

// SetDeadline implements [net.Conn].
func (c *Conn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}

// SetReadDeadline implements [net.Conn].
func (c *Conn) SetReadDeadline(t time.Time) error {
	c.readLimited = !t.IsZero()
	if c.readLimited {
		c.read.start(max(time.Until(t), lastRead))
		t = c.read.due
	}
	return c.Conn.SetReadDeadline(t)
}

// SetWriteDeadline implements [net.Conn].
func (c *Conn) SetWriteDeadline(t time.Time) error {
	c.writeTimeout = 0
	if !t.IsZero() {
		c.writeTimeout = max(time.Until(t), time.Nanosecond)
	}
	return c.Conn.SetWriteDeadline(time.Time{})
}

func (c *Conn) Read(p []byte) (int, error) {
	for last := false; ; {
		n, err := c.Conn.Read(p)
		if last || !c.readLimited || !errors.Is(err, os.ErrDeadlineExceeded) {
			return n, err
		}
		if n > 0 {
			return n, nil
		}
		step := c.read.next(time.Now())
		last = step == 0
		if err := c.Conn.SetReadDeadline(time.Now().Add(max(step, lastRead))); err != nil {
			return 0, err
		}
	}
}

func (c *Conn) Write(p []byte) (int, error) {
	if c.writeTimeout == 0 {
		return c.Conn.Write(p)
	}
	c.write.Start(c.writeTimeout)
	defer c.write.Stop()
	n, err := c.Conn.Write(p)
	c.writeTimeout = max(c.write.Remaining(), time.Nanosecond)
	return n, err
}
