package bubble

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"os"
	"sync"
	"syscall"
	"testing"
	"time"
)

// A Link is the network between one process and its servers. A fault applies to all of those
// servers, or to one of them after [Link.To]. The methods are safe for concurrent use.
type Link struct {
	t      *testing.T
	routes []*route
	shards bool // whether the servers form a Cluster
}

// A route is the part of a Link that leads to one server.
type route struct {
	addr   *net.TCPAddr // only a name, because no socket is opened
	accept func(net.Conn)

	accepting sync.WaitGroup // the running calls of accept

	mu                       sync.Mutex
	clients                  map[*conn]bool // the client's end of each connection
	requestDelay, replyDelay time.Duration
	dialDelay                time.Duration
	holdRequests             bool
	holdReplies              bool
	dialErr                  error // the result of all dials, or nil
	runningDials             int
	changed                  chan struct{} // closed and replaced to wake the waiting dials
}

func newLink(t *testing.T, accepts ...func(net.Conn)) *Link {
	l := &Link{t: t}
	for i, accept := range accepts {
		l.routes = append(l.routes, &route{addr: address(i), accept: accept, clients: make(map[*conn]bool), changed: make(chan struct{})})
	}
	t.Cleanup(func() {
		l.Refuse()
		for _, r := range l.routes {
			r.accepting.Wait() // miniredis must not get a connection while it closes.
		}
		l.Cut()
	})
	return l
}

func address(server int) *net.TCPAddr {
	return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1 + server}
}

// To returns the part of l that leads to the given servers, which are indexes of [Store.Servers].
func (l *Link) To(servers ...int) *Link {
	part := &Link{t: l.t}
	for _, i := range servers {
		part.routes = append(part.routes, l.routes[i])
	}
	return part
}

// Delay sets the time that later writes need in each direction. It does not affect dials.
func (l *Link) Delay(requests, replies time.Duration) {
	l.update(func(r *route) { r.requestDelay, r.replyDelay = requests, replies })
}

// DelayDials sets the time that later dials need, as for a slow TLS handshake.
func (l *Link) DelayDials(d time.Duration) {
	l.update(func(r *route) { r.dialDelay = d })
}

// Silence holds back the bytes in both directions until [Link.Resume], and makes dials wait.
// As in TCP, no byte is lost. A command can therefore run long after its client has given up.
func (l *Link) Silence() {
	l.update(func(r *route) {
		r.holdRequests, r.holdReplies = true, true
		r.hold(true, true)
	})
}

// SilenceOpen is like [Link.Silence], but new connections work, as behind a NAT that has forgotten
// the open ones.
func (l *Link) SilenceOpen() {
	l.update(func(r *route) { r.hold(true, true) })
}

// HoldRequests is like [Link.Silence], but replies and messages still arrive.
func (l *Link) HoldRequests() {
	l.update(func(r *route) {
		r.holdRequests = true
		for client := range r.clients {
			client.peer.hold(true)
		}
	})
}

// HoldReplies holds back the replies until [Link.Resume]. Dials succeed, and commands still run.
func (l *Link) HoldReplies() {
	l.update(func(r *route) {
		r.holdReplies = true
		for client := range r.clients {
			client.hold(true)
		}
	})
}

// Refuse makes dials fail until [Link.Resume]. Open connections still work.
func (l *Link) Refuse() {
	l.update(func(r *route) { r.dialErr = syscall.ECONNREFUSED })
}

// ExhaustDescriptors is like [Link.Refuse], but dials fail because the process has no free file descriptor.
func (l *Link) ExhaustDescriptors() {
	l.update(func(r *route) { r.dialErr = os.NewSyscallError("socket", syscall.EMFILE) })
}

// Resume delivers the bytes that were held back, and lets dials succeed. It keeps the delay.
func (l *Link) Resume() {
	l.update(func(r *route) {
		r.holdRequests, r.holdReplies, r.dialErr = false, false, nil
		r.hold(false, false)
	})
}

// ResumeDials is like [Link.Resume], but the open connections stay silent. After a long partition,
// TCP can pause for up to two minutes before it retransmits their bytes.
func (l *Link) ResumeDials() {
	l.update(func(r *route) { r.holdRequests, r.holdReplies, r.dialErr = false, false, nil })
}

// Sockets returns the number of running dials, plus the connections that the process has not closed.
func (l *Link) Sockets() (n int) {
	l.update(func(r *route) {
		n += r.runningDials
		for client := range r.clients {
			if client.err == nil {
				n++
			}
		}
	})
	return n
}

// Cut resets all open connections at both ends. It drops the bytes that have not been read.
func (l *Link) Cut() {
	l.update(func(r *route) {
		for client := range r.clients {
			client.reset()
			client.peer.reset()
		}
		clear(r.clients)
	})
}

func (l *Link) update(change func(*route)) {
	for _, r := range l.routes {
		r.mu.Lock()
		change(r)
		close(r.changed)
		r.changed = make(chan struct{})
		r.mu.Unlock()
	}
}

// hold must be called with r.mu held.
func (r *route) hold(requests, replies bool) {
	for client := range r.clients {
		client.peer.hold(requests)
		client.hold(replies)
	}
}

// Dial connects to the server at addr. If l leads to only one server, Dial ignores addr.
// It fits the Dialer option of go-redis and the DialContext field of http.Transport.
func (l *Link) Dial(ctx context.Context, _, addr string) (net.Conn, error) {
	for _, r := range l.routes {
		if len(l.routes) == 1 || r.addr.String() == addr {
			return r.dial(ctx)
		}
	}
	return nil, fmt.Errorf("bubble: no server has the address %s", addr)
}

func (r *route) dial(ctx context.Context) (net.Conn, error) {
	r.mu.Lock()
	r.runningDials++
	delay := r.dialDelay
	r.mu.Unlock()
	sleep(ctx, delay)

	r.mu.Lock()
	for r.holdRequests && r.dialErr == nil && ctx.Err() == nil {
		changed := r.changed
		r.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		r.mu.Lock()
	}
	r.runningDials--

	err := cmp.Or(r.dialErr, ctx.Err())
	if err != nil {
		r.mu.Unlock()
		return nil, &net.OpError{Op: "dial", Net: "tcp", Addr: r.addr, Err: err}
	}

	client := &conn{route: r, changed: make(chan struct{}, 1), sendDelay: &r.requestDelay, held: r.holdReplies}
	client.peer = &conn{route: r, changed: make(chan struct{}, 1), sendDelay: &r.replyDelay, peer: client}
	r.clients[client] = true
	r.accepting.Add(1)
	r.mu.Unlock()

	r.accept(client.peer)
	r.accepting.Done()
	return client, nil
}
