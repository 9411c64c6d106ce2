package redisconn

import (
	"crypto/tls"
	"errors"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/reqlock/reqlock/internal/base/lag"
)

const minDropInterval = 100 * time.Millisecond

// Connections tracks the open connections of all clients of one Endpoint.
type Connections struct {
	sentinel bool     // each new connection leads to Sentinel's current master
	open     sync.Map // set of *trackedConn
	makeRoom func()   // called when the server refuses a connection because it is full
	late     lateDials
	closed   atomic.Int64
	lastDrop atomic.Pointer[time.Time]

	silentSince atomic.Int64 // start of the latest command that met a silent connection
	localError  atomic.Int64 // end of the latest dial if that dial has failed locally, or 0
	resetSince  atomic.Int64 // first of the consecutive resets of new connections, or 0
}

// ClosedCount returns the number of connections that have been closed so far.
func (cs *Connections) ClosedCount() int64 { return cs.closed.Load() }

// DropAll closes all connections. It does nothing shortly after a previous drop,
// because concurrent callers would keep closing each other's new connections.
func (cs *Connections) DropAll() {
	last := cs.lastDrop.Load()
	now := time.Now()
	if last != nil && now.Sub(*last) < minDropInterval {
		return
	}

	if won := cs.lastDrop.CompareAndSwap(last, &now); won {
		cs.dropExcept(nil)
	}
}

// dropExcept closes the connections that do not lead to keep, which may be nil.
func (cs *Connections) dropExcept(keep net.Addr) {
	var stale []*trackedConn // collected first, so that their replacements survive
	for key := range cs.open.Range {
		conn := key.(*trackedConn)
		if addr := conn.RemoteAddr(); keep == nil || addr == nil || addr.String() != keep.String() {
			stale = append(stale, conn)
		}
	}
	for _, conn := range stale {
		conn.abort()
	}
}

// add starts to track conn, and returns the wrapper to use instead of conn.
func (cs *Connections) add(conn net.Conn, p *pool) net.Conn {
	cs.followMaster(conn)

	tracked := &trackedConn{Conn: lag.NewConn(conn), owner: cs, pool: p, socket: hiddenSocket{}}
	tracked.received.Store(now())
	if socket, ok := conn.(syscall.Conn); ok {
		if raw, err := socket.SyscallConn(); err == nil {
			tracked.socket = raw
		}
	}

	cs.open.Store(tracked, nil)
	return tracked
}

type trackedConn struct {
	*lag.Conn
	owner  *Connections
	pool   *pool
	socket syscall.RawConn // polled by go-redis to detect a closed connection
	once   sync.Once

	handshakeErr atomic.Pointer[error] // the error for which failHandshake has closed the connection
	reading      atomic.Bool           // whether a Read is running
	spare        atomic.Bool           // whether CloseSpare has closed the connection

	// Times and durations in nanoseconds: see checkSilence.
	sent           atomic.Int64 // first write without a reply, or 0
	received       atomic.Int64 // latest reply, or else the dial
	firstRoundTrip atomic.Int64 // 0 before the first reply
}

func (c *trackedConn) Close() error {
	c.once.Do(c.untrack)
	return c.Conn.Close()
}

// abort closes the connection without the TLS close alert, which could block.
func (c *trackedConn) abort() {
	c.once.Do(c.untrack)
	conn := c.Conn.Conn
	if secured, ok := conn.(*tls.Conn); ok {
		conn = secured.NetConn()
	}
	closeConn(conn)
}

func (c *trackedConn) untrack() {
	c.owner.closed.Add(1)
	c.owner.open.Delete(c)
}

// A NAT or a firewall can forget all open connections without closing them. Each pooled
// connection would then cost one timeout. So when a connection that used to work times
// out, the pools discard every connection that has received nothing in the meantime.
// They do that before the connection's next use, so no running command is affected.
//
// The same applies when a server or a proxy has closed all connections, and go-redis cannot
// poll their sockets, as with TLS. Each of them would otherwise cost one attempt of a renewal.

var errSuspect = errors.New("redisconn: another idle connection has gone silent")

// epoch lies a century in the past, so that readings are also positive on the clock of testing/synctest.
var epoch = time.Now().Add(-100 * 365 * 24 * time.Hour)

// now reads the monotonic clock.
func now() int64 { return int64(time.Since(epoch)) }

func (c *trackedConn) Write(b []byte) (int, error) {
	if err := c.handshakeErr.Load(); err != nil { // go-redis can read a refusal before its first write
		return 0, *err
	}

	c.sent.CompareAndSwap(0, now())
	n, err := c.Conn.Write(b)
	c.checkSilence(err)
	c.checkHandshake(err)
	return n, err
}

func (c *trackedConn) Read(b []byte) (int, error) {
	if err := c.handshakeErr.Load(); err != nil { // go-redis ignores the error of its first read
		return 0, *err
	}

	c.reading.Store(true)
	defer c.reading.Store(false)
	n, err := c.Conn.Read(b)
	if c.firstRoundTrip.Load() == 0 && isRefusal(b[:n]) {
		// go-redis would ignore this reply to HELLO, and then report only a closed connection.
		c.failHandshake(errFull)
		c.owner.makeRoom()
		return 0, errFull
	}

	if n > 0 {
		at := now()
		c.received.Store(at)
		if sent := c.sent.Swap(0); sent != 0 {
			if first := c.firstRoundTrip.CompareAndSwap(0, at-sent); first {
				c.owner.noteAccepted(c.pool)
			}
		}
	}
	c.checkSilence(err)
	c.checkHandshake(err)
	return n, err
}

// checkHandshake closes a connection whose first command has failed without a reply.
func (c *trackedConn) checkHandshake(err error) {
	if err == nil || c.firstRoundTrip.Load() != 0 {
		return
	}

	if c.sent.Load() != 0 {
		c.failHandshake(err)
	}
	if closedDuringHandshake(err) {
		c.owner.noteReset(c.pool)
	}
}

func (c *trackedConn) failHandshake(err error) {
	c.handshakeErr.CompareAndSwap(nil, &err)
	c.abort()
}

// SetWriteDeadline succeeds after a failed handshake, so that Write can return that failure.
func (c *trackedConn) SetWriteDeadline(t time.Time) error {
	if c.handshakeErr.Load() != nil {
		return nil
	}
	return c.Conn.SetWriteDeadline(t)
}

// SetReadDeadline succeeds after a failed handshake, so that Read can return that failure.
func (c *trackedConn) SetReadDeadline(t time.Time) error {
	if c.handshakeErr.Load() != nil {
		return nil
	}
	return c.Conn.SetReadDeadline(t)
}

// checkSilence records when the server fell silent, if err suggests that other connections are
// broken too. It ignores errors that say nothing about other connections: those of a new
// connection, of an idle subscription, and of a deadline that is too short for the link.
func (c *trackedConn) checkSilence(err error) {
	if err == nil {
		return
	}

	sent := c.sent.Load()
	roundTrip := c.firstRoundTrip.Load()
	suspect := c.socket == hiddenSocket{} && !errors.Is(err, net.ErrClosed)
	if errors.Is(err, os.ErrDeadlineExceeded) {
		suspect = now()-sent > 2*roundTrip
	}

	if suspect && roundTrip > 0 && sent > c.owner.silentSince.Load() {
		c.owner.silentSince.Store(sent)
	}
}

// SuspectIdle has the effect of a timeout, for a command that was sent at the given time and
// still waits for its reply.
func (cs *Connections) SuspectIdle(sent time.Time) {
	if at := int64(sent.Sub(epoch)); at > cs.silentSince.Load() {
		cs.silentSince.Store(at)
	}
}

// SyscallConn is called by go-redis on Unix before it reuses a connection, so it must not
// allocate. After an error, go-redis closes the connection and takes another.
func (c *trackedConn) SyscallConn() (syscall.RawConn, error) {
	if c.spare.Load() {
		return nil, net.ErrClosed
	}
	if c.mustBeReplaced() {
		return nil, errSuspect
	}
	return c.socket, nil
}

// mustBeReplaced reports whether c has received nothing since another connection went silent, and
// its [Retention] does not keep it.
func (c *trackedConn) mustBeReplaced() bool {
	silentSince := c.owner.silentSince.Load()
	if c.received.Load() >= silentSince {
		return false
	}

	dialsFail := c.owner.localError.Load() >= silentSince
	kept := dialsFail && c.pool.retention.Suspect
	return !kept
}

// noteDial records the result of a dial.
func (cs *Connections) noteDial(err error) {
	if IsLocalDialError(DialError{err}) {
		cs.localError.Store(now())
	} else {
		cs.localError.Store(0)
	}
}

// A hiddenSocket replaces the socket of a connection that exposes none, as with TLS.
// It always passes the check of go-redis.
type hiddenSocket struct{}

func (hiddenSocket) Control(func(uintptr)) error    { return nil }
func (hiddenSocket) Read(func(uintptr) bool) error  { return nil }
func (hiddenSocket) Write(func(uintptr) bool) error { return nil }
