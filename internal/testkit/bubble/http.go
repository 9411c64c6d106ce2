package bubble

import (
	"net"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
)

// Serve runs srv on in-memory connections until the test ends. It returns a client that sends every
// request to srv, whatever the host of the URL is, and the Link between the two.
func Serve(t *testing.T, srv *http.Server) (*http.Client, *Link) {
	ln := &listener{conns: make(chan net.Conn), closed: make(chan struct{})}
	go func() { _ = srv.Serve(ln) }()
	t.Cleanup(func() { _ = srv.Close() })
	link := newLink(t, ln.add)
	return &http.Client{Transport: &http.Transport{DialContext: link.Dial}}, link
}

// StartServer starts s until the test ends, with TLS if s.EnableHTTP2 is set. Inside a bubble, s uses
// in-memory connections, and only s.Client can reach it. Outside, s listens on loopback.
func StartServer(t testing.TB, s *httptest.Server) {
	var link *Link
	if inBubble() {
		ln := &listener{conns: make(chan net.Conn), closed: make(chan struct{})}
		_ = s.Listener.Close()
		s.Listener, link = ln, newLink(t.(*testing.T), ln.add)
	}

	if s.EnableHTTP2 {
		s.StartTLS()
	} else {
		s.Start()
	}
	if link != nil {
		s.Client().Transport.(*http.Transport).DialContext = link.Dial
	}
	t.Cleanup(s.Close)
}

type listener struct {
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func (ln *listener) add(conn net.Conn) {
	select {
	case ln.conns <- conn:
	case <-ln.closed:
		_ = conn.Close()
	}
}

func (ln *listener) Accept() (net.Conn, error) {
	select {
	case conn := <-ln.conns:
		return conn, nil
	case <-ln.closed:
		return nil, net.ErrClosed
	}
}

func (ln *listener) Close() error {
	ln.once.Do(func() { close(ln.closed) })
	return nil
}

func (ln *listener) Addr() net.Addr { return address(0) }
