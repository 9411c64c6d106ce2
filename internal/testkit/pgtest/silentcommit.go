package pgtest

import (
	"bytes"
	"context"
	"io"
	"net"
	"sync/atomic"
)

// A SilentCommit is a network to PostgreSQL that goes silent at the first COMMIT. It works in a
// bubble of testing/synctest, if the test uses only one connection until that COMMIT. The fake
// clock stands still while a real socket is open.
type SilentCommit struct {
	silent atomic.Bool
}

// Dial fits the field DialFunc of pgx.
func (s *SilentCommit) Dial(_ context.Context, network, addr string) (net.Conn, error) {
	client, relay := net.Pipe()
	if s.silent.Load() {
		go discard(relay)
		return client, nil
	}

	server, err := net.Dial(network, addr) // A socket cannot have a deadline of the fake clock.
	if err != nil {
		return nil, err
	}
	go func() { _, _ = io.Copy(relay, server) }()
	go func() {
		s.forwardUntilCommit(relay, server)
		_ = server.Close()
		discard(relay)
	}()
	return client, nil
}

func (s *SilentCommit) forwardUntilCommit(from io.Reader, to io.Writer) {
	buffer := make([]byte, 64<<10)
	for {
		n, err := from.Read(buffer)
		if err != nil {
			return
		}
		if bytes.HasSuffix(bytes.ToUpper(buffer[:n]), []byte("COMMIT\x00")) {
			s.silent.Store(true)
			return
		}
		_, _ = to.Write(buffer[:n]) // The client notices a failure by its missing reply.
	}
}

func discard(r io.Reader) { _, _ = io.Copy(io.Discard, r) }
