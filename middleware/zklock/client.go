package zklock

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-zookeeper/zk"

	"github.com/reqlock/reqlock/internal/base"
)

const (
	// maxReply limits a reply. The largest reply is the list of all held keys.
	maxReply = 64 << 20

	// redialPause is the longest pause after all servers have failed.
	redialPause = 200 * time.Millisecond
)

// A client is one instance of the driver. The driver reconnects, repeats the
// authentication, and replaces an expired session.
type client struct {
	*zk.Conn
	watches       watches
	authenticated chan struct{}          // closed when requests may be sent
	socket        atomic.Pointer[socket] // the latest connection, or nil
	timeout       atomic.Int64           // the session timeout, as last negotiated
	problem       atomic.Pointer[string] // the latest failure to connect, or nil
	created       time.Time
	received      atomic.Int64 // the time from created to the latest data from a server

	stopped    atomic.Bool // whether writes fail, which keeps Close from ending the session
	disconnect context.CancelFunc
	running    sync.WaitGroup
}

func newClient(c config) *client {
	cl := &client{created: time.Now(), authenticated: make(chan struct{}), watches: watches{byPath: make(map[string]*watch)}}
	cl.timeout.Store(int64(c.sessionTimeout))
	ctx, cancel := context.WithCancel(context.Background())
	cl.disconnect = cancel
	d := &dialer{lifetime: ctx, client: cl, dial: c.dial, hangUp: func() {}}
	// Connect fails only for an empty list of servers, which New rejects.
	conn, events, _ := zk.Connect(c.servers, c.sessionTimeout,
		zk.WithHostProvider(d), zk.WithDialer(d.connect), zk.WithEventCallback(cl.onEvent),
		zk.WithLogger(cl), zk.WithLogInfo(false), zk.WithMaxBufferSize(maxReply))
	cl.Conn = conn
	cl.running.Go(func() {
		cl.authenticate(ctx, c.identities)
		for range events { // closed when the driver has stopped
		}
	})
	return cl
}

// authenticate retries, because the driver repeats only what has succeeded once.
func (cl *client) authenticate(ctx context.Context, identities []identity) {
	for len(identities) > 0 {
		id := identities[0]
		err := cl.AddAuth(id.scheme, id.credentials)
		if err == nil {
			identities = identities[1:]
			continue
		}
		if !base.Sleep(ctx, redialPause) {
			return
		}
	}
	close(cl.authenticated)
}

func (cl *client) onEvent(e zk.Event) {
	if e.Type != zk.EventSession {
		cl.watches.fire(e.Path)
	} else if e.State == zk.StateHasSession {
		cl.problem.Store(nil)
	}
}

// Printf implements [zk.Logger]. The driver logs every failed dial, so the client
// only keeps the latest line for error messages.
func (cl *client) Printf(format string, args ...any) {
	if format == "authentication failed: %s" {
		format = "no session: %s" // the driver means the handshake, not the credentials
	}
	cl.problem.Store(new(fmt.Sprintf(format, args...)))
}

// noReply returns the error for a call that has timed out.
func (cl *client) noReply() error {
	what := "no reply"
	if !base.IsClosed(cl.authenticated) {
		what = "not authenticated"
	}
	if problem := cl.problem.Load(); problem != nil {
		return fmt.Errorf("%s (%s)", what, *problem)
	}
	return fmt.Errorf("%s (server %s)", what, cl.Server())
}

// lastReply returns the zero time if no server has replied.
func (cl *client) lastReply() time.Time {
	received := cl.received.Load()
	if received == 0 {
		return time.Time{}
	}
	return cl.created.Add(time.Duration(received))
}

func (cl *client) sessionTimeout() time.Duration { return time.Duration(cl.timeout.Load()) }

// maxSilence returns how long a server may send nothing before the client tries
// the next one. The safety of [backend.TTL] depends on it.
func (cl *client) maxSilence() time.Duration { return cl.sessionTimeout() / 4 }

// watchSilence returns a function that ends the current connection if it has received
// nothing in the meantime, as after a NAT timeout. The driver then resumes the session
// on a new connection. A connection that is still being set up is left alone.
func (cl *client) watchSilence() (reconnectIfSilent func() bool) {
	s := cl.socket.Load()
	if s == nil || !s.established.Load() {
		return func() bool { return false }
	}
	received := cl.received.Load()
	return func() bool {
		silent := cl.received.Load() == received
		if silent {
			s.hangUp()
		}
		return silent
	}
}

// stop stops the driver without ending the session.
func (cl *client) stop() {
	cl.stopped.Store(true)
	cl.disconnect()
	cl.Close()
	cl.running.Wait()
}

// A dialer implements [zk.HostProvider]. The driver's own provider resolves host
// names only once, which fails when a server gets a new address. Only the
// driver's connection loop calls a dialer.
type dialer struct {
	lifetime context.Context
	client   *client
	dial     func(ctx context.Context, network, addr string) (net.Conn, error)

	servers  []string
	next     int
	attempts int    // dials since the latest session
	hangUp   func() // closes the latest connection
}

func (d *dialer) Init(servers []string) error {
	d.servers = servers
	return nil
}

func (d *dialer) Len() int   { return len(d.servers) }
func (d *dialer) Connected() { d.attempts = 0 }

// Next sets retryStart only to stop the driver. Otherwise the driver would sleep
// for a second, which is longer than most leader elections.
func (d *dialer) Next() (server string, retryStart bool) {
	d.next = (d.next + 1) % len(d.servers)
	return d.servers[d.next], d.lifetime.Err() != nil
}

// connect dials a server for the driver, and closes the previous connection first. It pauses after
// each pass through the list of servers.
func (d *dialer) connect(network, addr string, _ time.Duration) (net.Conn, error) {
	d.hangUp() // the driver leaks the connection of an expired session
	if d.attempts > 0 && d.attempts%len(d.servers) == 0 {
		base.Sleep(d.lifetime, base.Jitter(redialPause))
	}
	d.attempts++
	ctx, cancel := context.WithTimeout(d.lifetime, d.client.maxSilence())
	defer cancel()
	conn, err := d.dial(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	ctx, d.hangUp = context.WithCancel(d.lifetime)
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	s := newSocket(conn, d.client, d.hangUp)
	d.client.socket.Store(s)
	return s, nil
}

// watches keeps at most one watch per node. The driver cannot remove a watch, so
// each caller that stops waiting for a long holder would otherwise leak one.
type watches struct {
	mu     sync.Mutex
	byPath map[string]*watch
}

type watch struct {
	changed chan struct{} // closed when the node may have changed
	set     bool          // whether the server has confirmed the watch
}

// pending reports whether w exists and has not fired.
func (w *watch) pending() bool { return w != nil && !base.IsClosed(w.changed) }

// share returns a watch on a node, and sends a request only if there is none yet. If
// the node is missing, the watch has fired.
func (ws *watches) share(conn *zk.Conn, path string) (*watch, error) {
	ws.mu.Lock()
	w := ws.byPath[path]
	ws.mu.Unlock()
	if w != nil {
		return w, nil
	}
	_, w, err := ws.read(conn, path)
	return w, ignore(err, zk.ErrNoNode)
}

// read returns the data of a node and a watch on it. After an error, the watch has fired.
func (ws *watches) read(conn *zk.Conn, path string) ([]byte, *watch, error) {
	ws.mu.Lock()
	w := cmp.Or(ws.byPath[path], &watch{changed: make(chan struct{})})
	ws.byPath[path] = w
	ws.mu.Unlock()
	// Unlike ExistsW, GetW leaves no watch on a node that is already gone.
	data, _, _, err := conn.GetW(path)
	if err != nil {
		ws.fire(path)
	}
	ws.mu.Lock()
	defer ws.mu.Unlock()
	w.set = err == nil
	return data, w, err
}

func (ws *watches) fire(path string) {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	if w, ok := ws.byPath[path]; ok {
		close(w.changed)
		delete(ws.byPath, path)
	}
}

func (ws *watches) anySet() bool {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	for _, w := range ws.byPath {
		if w.set {
			return true
		}
	}
	return false
}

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

	established atomic.Bool // whether the handshake is complete
	requested   atomic.Bool // whether a request other than authentication was sent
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
	if n > 0 {
		s.client.received.Store(int64(time.Since(s.client.created)))
	}
	if s.restoring && s.requested.Load() {
		s.awaitWatches()
	}

	// After a pause of the process, buffered data can arrive before the deadline fires.
	s.lastRead = time.Now()
	if s.lastRead.After(deadline) {
		return 0, os.ErrDeadlineExceeded
	}
	return n, err
}

// peekHandshake reads the session timeout from the server's first reply, and keeps those bytes for
// the driver.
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
	base.SleepOrWake(context.Background(), s.client.maxSilence()/2, s.watchesSent)
}

// Write sends p, and records which operations the driver has sent. It receives one whole packet:
// length, request ID, operation and arguments.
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
