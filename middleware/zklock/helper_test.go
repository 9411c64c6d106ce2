//go:build full

package zklock_test

import (
	"context"
	"crypto/rand"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/zklock"
)

const (
	shortSession = 4 * time.Second
	patience     = 40 * time.Second
	tick         = 10 * time.Millisecond
)

// Tests use longTimeout unless they wait for a timeout, so a busy machine is not an outage.
var longTimeout, defaultTimeout = zklock.WithTimeout(patience / 2), zklock.WithTimeout(lockcore.CallTimeout)

// A site is a separate root path on a server that tests share.
type site struct {
	t      *testing.T
	srv    *zktest.Server
	admin  *zk.Conn
	proxy  *redistest.Proxy
	root   string
	events guardtest.Events // the events of the proxied Lockers
}

func newSite(t *testing.T, srv *zktest.Server) *site {
	return &site{t: t, srv: srv, admin: srv.Client(t), proxy: redistest.NewProxy(t, srv.Addr()), root: "/" + rand.Text() + "/app"}
}

func (s *site) direct(opts ...zklock.Option) *zklock.Locker {
	return s.connect(s.srv.Addr(), opts)
}

func (s *site) proxied(opts ...zklock.Option) *zklock.Locker {
	return s.connect(s.proxy.Addr(), append(opts, zklock.WithObserver(s.events.Observe)))
}

func (s *site) connect(addr string, opts []zklock.Option) *zklock.Locker {
	return ready(s.t, open(s.t, []string{addr}, append([]zklock.Option{zklock.WithRoot(s.root), longTimeout}, opts...)...))
}

// children lists a path under the root.
func (s *site) children(path string) []string {
	names, _, err := s.admin.Children(s.root + path)
	if err != zk.ErrNoNode {
		require.NoError(s.t, err)
	}
	return names
}

func (s *site) awaitChildren(path string, n int) {
	s.t.Helper()
	require.Eventually(s.t, func() bool { return len(s.children(path)) == n }, patience, tick, "%s must have %d children", path, n)
}

// ready waits until l grants leases and has removed the entries of failed attempts.
func ready(t *testing.T, l *zklock.Locker) *zklock.Locker {
	t.Helper()
	key := rand.Text()
	for deadline := time.Now().Add(patience); ; time.Sleep(tick) {
		lease, err := l.Acquire(t.Context(), key, lock.Options{Wait: patience})
		if err == nil {
			err = lease.Release(t.Context())
		}
		if err == nil {
			return l
		}
		require.True(t, time.Now().Before(deadline), "not ready: %v", err)
	}
}

func hold(t *testing.T, l lock.Locker, key string) lock.Lease {
	t.Helper()
	return enqueue(t.Context(), l, key)(t)
}

// enqueue starts an Acquire, and returns a function that waits for its lease.
func enqueue(ctx context.Context, l lock.Locker, key string) func(*testing.T) lock.Lease {
	var lease lock.Lease
	result := make(chan error, 1)
	go func() {
		var err error
		lease, err = l.Acquire(ctx, key, lock.Options{Wait: patience})
		result <- err
	}()

	return func(t *testing.T) lock.Lease {
		t.Helper()
		require.NoError(t, <-result)
		return lease
	}
}

func release(t *testing.T, lease lock.Lease) {
	t.Helper()
	require.NoError(t, lease.Release(t.Context()))
}
