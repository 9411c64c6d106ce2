package zklock

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// Parts of ZooKeeper's wire format.
const (
	maxHandshakeReply = 256
	opAuth            = 100
	opSetWatches      = 101
)

// A socket is a client's connection to one server. It reads the negotiated
// session timeout, which the driver does not export, and fails after a silence
// of [client.maxSilence]. The driver alone would wait more than six session
// timeouts for the handshake of a hanging server.
type socket struct {
	net.Conn
	client *client
	hangUp func() // function that closes the connection without blocking

	// Only Read uses these fields.
	replies   io.Reader // nil before the handshake
	lastRead  time.Time
	restoring bool // whether awaitWatches is still necessary

	reads       atomic.Uint64 // number of completed calls of Read
	established atomic.Bool   // whether the handshake is complete
	requested   atomic.Bool   // whether a request other than authentication was sent
	watchesSent chan struct{}
	watchesOnce sync.Once
}

func newSocket(conn net.Conn, cl *client, hangUp func()) *socket {
	return &socket{Conn: conn, client: cl, hangUp: hangUp, lastRead: time.Now(), watchesSent: make(chan struct{})}
}

func (s *socket) Read(p []byte) (int, error) {
	deadline := s.lastRead.Add(s.client.maxSilence())
	if err := s.Conn.SetReadDeadline(deadline); err != nil {
		return 0, err
	}
	if s.replies == nil {
		if err := s.peekHandshake(); err != nil {
			return 0, err
		}
	}
	n, err := s.replies.Read(p)
	s.reads.Add(1)
	if s.restoring && s.requested.Load() {
		s.awaitWatches()
	}
	// After a pause of the process, buffered data can arrive before the deadline fires.
	if s.lastRead = time.Now(); s.lastRead.After(deadline) {
		return 0, os.ErrDeadlineExceeded
	}
	return n, err
}

func (s *socket) peekHandshake() error {
	var head [12]byte // length, protocol version, timeout in milliseconds
	if _, err := io.ReadFull(s.Conn, head[:]); err != nil {
		return err
	}
	if binary.BigEndian.Uint32(head[:]) > maxHandshakeReply {
		return errors.New("the reply is not from ZooKeeper") // the driver would allocate that length
	}
	if ms := int32(binary.BigEndian.Uint32(head[8:])); ms > 0 { // 0 for an expired session
		s.client.timeout.Store(int64(ms) * int64(time.Millisecond))
	}
	s.replies = io.MultiReader(bytes.NewReader(head[:]), s.Conn)
	s.restoring = s.client.watches.anySet()
	s.established.Store(true)
	return nil
}

// awaitWatches delays the first reply after a reconnect until the driver has
// restored its watches. This avoids a data race in go-zookeeper v1.0.4:
// sendSetWatches reads lastZxid, which recvLoop writes for each reply.
func (s *socket) awaitWatches() {
	s.restoring = false
	select {
	case <-s.watchesSent:
	case <-time.After(s.client.maxSilence() / 2):
	}
}

// Write receives one whole packet: length, request ID, operation and arguments.
func (s *socket) Write(p []byte) (int, error) {
	if s.client.stopped.Load() {
		return 0, net.ErrClosed
	}
	if s.established.Load() && len(p) >= 12 {
		op := binary.BigEndian.Uint32(p[8:])
		if op != opAuth {
			s.requested.Store(true)
		}
		if op == opSetWatches {
			s.watchesOnce.Do(func() { close(s.watchesSent) })
		}
	}
	return s.Conn.Write(p)
}
