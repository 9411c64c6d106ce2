package redistest

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// A Proxy forwards TCP connections to a server and injects faults. It can delay, hold or drop
// data, and refuse or reset connections. The settings are independent, and apply to open and new
// connections until they are changed. Each takes effect before its method returns, except for
// bytes that are already being written to a socket.
//
// Its methods may be called concurrently, Refuse from the test's goroutine
// only.
type Proxy struct {
	t      testing.TB
	addr   string // where the proxy listens
	target atomic.Pointer[string]

	wg sync.WaitGroup // all goroutines of the proxy

	mu          sync.Mutex
	listener    net.Listener // nil while refusing
	closed      bool
	links       map[*link]struct{}
	delay       time.Duration
	held        chan struct{} // set during Hold, and closed when Hold is turned off
	blackHole   bool
	dropReplies bool
	lose        []byte // text that marks a reply to drop; nil: none
	lateText    []byte // text that marks a reply to delay; nil: none
	late        time.Duration
	received    int       // bytes of all requests so far
	capacity    int       // bytes of requests per second; 0 means no limit
	busyUntil   time.Time // time at which the requests so far have used up their capacity
}

// NewProxy starts a proxy on a free port of 127.0.0.1 that forwards to addr. The proxy closes its
// connections and stops when the test ends, after the cleanups registered later. If addr is
// unreachable, it accepts connections and resets them immediately.
func NewProxy(t testing.TB, addr string) *Proxy {
	t.Helper()
	l := listen(t)
	p := &Proxy{t: t, addr: l.Addr().String(), listener: l, links: make(map[*link]struct{})}
	p.MoveTo(addr)
	t.Cleanup(p.close)
	p.wg.Go(func() { p.accept(l) })
	return p
}

// Addr returns the host:port of the proxy. The address never changes.
func (p *Proxy) Addr() string { return p.addr }

// MoveTo leads new connections to addr, like a host name that moves. Open connections keep their server.
func (p *Proxy) MoveTo(addr string) { p.target.Store(&addr) }

// Delay adds a latency of d in each direction, so a round trip takes 2·d longer. It applies to
// bytes that the proxy receives from now on. It does not reduce throughput, reorder bytes or delay
// connecting.
func (p *Proxy) Delay(d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.delay = d
}

// Received returns the number of bytes that clients have sent to the server.
func (p *Proxy) Received() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.received
}

// Throttle makes the server seem slow without using the CPU: the requests of all connections
// share a capacity of bytesPerSecond. 0 removes the limit.
func (p *Proxy) Throttle(bytesPerSecond int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.capacity = bytesPerSecond
}

// admit counts n bytes of a request, and returns how long they must wait for capacity.
func (p *Proxy) admit(n int) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.received += n
	if p.capacity == 0 {
		return 0
	}
	wait := max(0, time.Until(p.busyUntil)) + time.Duration(n)*time.Second/time.Duration(p.capacity)
	p.busyUntil = time.Now().Add(wait)
	return wait
}

// Hold buffers all data in both directions until it is turned off. No data is lost. The close of a
// connection is buffered too, so the server later runs the commands of a client that has already
// given up.
func (p *Proxy) Hold(on bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case on && p.held == nil:
		p.held = make(chan struct{})
	case !on && p.held != nil:
		close(p.held)
		p.held = nil
	}
}

// BlackHole drops all data in both directions, like a network partition. Connections are accepted
// and stay open, and neither side sees the other close. A stream with a gap cannot continue, so
// turning this off resets the connections that lost data or were accepted meanwhile.
func (p *Proxy) BlackHole(on bool) { p.swallow(&p.blackHole, on) }

// DropReplies forwards requests but drops the server's replies. Turning it off resets the
// connections that lost data, as with BlackHole.
func (p *Proxy) DropReplies(on bool) { p.swallow(&p.dropReplies, on) }

// Lose silently drops each reply that contains text. It is intended for Pub/Sub messages, which
// arrive alone. Other replies in the same read are dropped too. Lose("") turns it off.
func (p *Proxy) Lose(text string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lose = needle(text)
}

// Late delays each reply that contains text by d, which also delays later replies on that
// connection. An empty text turns it off.
func (p *Proxy) Late(text string, d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lateText, p.late = needle(text), d
}

func needle(text string) []byte {
	if text == "" {
		return nil
	}
	return []byte(text)
}

func (p *Proxy) swallow(setting *bool, on bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	ends := *setting && !on
	*setting = on
	if !ends {
		return
	}

	for l := range p.links {
		if l.lost {
			l.cut()
		}
	}
}

// CutAll resets every open connection, on both sides.
func (p *Proxy) CutAll() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for l := range p.links {
		l.cut()
	}
}

// Refuse stops listening, so that new connections are refused, or listens again. It does not close
// open connections; CutAll does.
func (p *Proxy) Refuse(on bool) {
	p.t.Helper()
	p.mu.Lock()
	defer p.mu.Unlock()

	switch {
	case on && p.listener != nil:
		_ = p.listener.Close()
		p.listener = nil
	case !on && p.listener == nil && !p.closed:
		l, err := net.Listen("tcp", p.addr)
		if err != nil {
			p.t.Fatalf("redistest: listen again: %v", err)
		}
		p.listener = l
		p.wg.Go(func() { p.accept(l) })
	}
}

func (p *Proxy) close() {
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	p.Refuse(true)
	p.CutAll()
	p.wg.Wait()
}

func (p *Proxy) accept(listener net.Listener) {
	for {
		c, err := listener.Accept()
		if err != nil {
			if !errors.Is(err, net.ErrClosed) {
				p.t.Errorf("redistest: proxy: accept: %v", err)
			}
			return
		}

		ctx, cancel := context.WithCancel(context.Background())
		l := &link{proxy: p, client: c, cancel: cancel}
		p.mu.Lock()
		p.links[l] = struct{}{}

		// Decide now whether to connect to the server. If the link connected later, the server would
		// see a stream without its beginning.
		l.lost = p.blackHole
		run := l.serve
		if l.lost {
			run = l.discard
		}
		if p.listener != listener { // Refuse and CutAll may have run since Accept returned
			l.cut()
		}
		p.mu.Unlock()

		p.wg.Go(func() {
			run(ctx)
			p.mu.Lock()
			defer p.mu.Unlock()
			l.close()
			delete(p.links, l)
		})
	}
}
