package agent_test

import (
	"bytes"
	"io"
	"net"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// A link connects one pod to its log. Unlike redistest.Proxy, it can hold single commands.
type link struct {
	t    testing.TB
	addr string

	mu    sync.Mutex
	holds []commandHold
}

type commandHold struct {
	*hold
	texts []string
}

func startLink(t testing.TB, serverAddr string) *link {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = listener.Close() })

	l := &link{t: t, addr: listener.Addr().String()}
	go func() {
		for {
			pod, err := listener.Accept()
			if err != nil {
				return
			}
			go l.serve(pod, serverAddr)
		}
	}()
	return l
}

func (l *link) serve(pod net.Conn, serverAddr string) {
	defer pod.Close()
	server, err := net.Dial("tcp", serverAddr)
	if err != nil {
		return
	}
	defer server.Close()

	go func() {
		defer pod.Close()
		_, _ = io.Copy(pod, server)
	}()
	_, _ = io.Copy(tap{server, l.admit}, pod)
}

// hold delays all commands that contain each of the texts.
func (l *link) hold(texts ...string) *hold {
	l.mu.Lock()
	defer l.mu.Unlock()
	h := newHold(l.t)
	l.holds = append(l.holds, commandHold{h, texts})
	return h
}

func (l *link) admit(commands []byte) {
	l.mu.Lock()
	holds := l.holds
	l.mu.Unlock()

	lacks := func(text string) bool { return !bytes.Contains(commands, []byte(text)) }
	for _, h := range holds {
		if !slices.ContainsFunc(h.texts, lacks) {
			h.wait()
		}
	}
}

// A tap calls a function before each write.
type tap struct {
	to     io.Writer
	before func([]byte)
}

func (t tap) Write(p []byte) (int, error) {
	t.before(p)
	return t.to.Write(p)
}

// A hold delays a call or a command, until the test releases it or ends.
type hold struct {
	t                 testing.TB
	arrived, released chan struct{}
	arrive, release   func()
}

func newHold(t testing.TB) *hold {
	h := &hold{t: t, arrived: make(chan struct{}), released: make(chan struct{})}
	h.arrive = sync.OnceFunc(func() { close(h.arrived) })
	h.release = sync.OnceFunc(func() { close(h.released) })
	return h
}

func (h *hold) wait() {
	h.arrive()
	select {
	case <-h.released:
	case <-h.t.Context().Done():
	}
}

func (h *hold) await() {
	h.t.Helper()
	receive(h.t, h.arrived)
}
