//go:build full

package zklock_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/zklock"
)

// The server grants a much shorter session than the Locker asks for.
func TestLeaseEndsBeforeItsSessionExpires(t *testing.T) {
	t.Parallel()
	s := newSite(t, zktest.Start(t, fmt.Sprint("maxSessionTimeout=", shortSession.Milliseconds())))
	l, peer := s.proxied(zklock.WithSessionTimeout(time.Hour), asUser("app")), s.direct(asUser("app"))
	require.ErrorContains(t, guardtest.Await[lock.Degraded](t, &s.events).Err, "4s instead of 1h")
	first, err := l.Acquire(t.Context(), "key", lock.Options{TTL: time.Hour})
	require.NoError(t, err)

	s.proxy.BlackHole(true)
	second := hold(t, peer, "key")
	require.ErrorIs(t, context.Cause(first.Context()), lock.ErrExpired)
	require.Equal(t, first.Fence(), guardtest.Await[lock.Lost](t, &s.events).Fence)
	release(t, second)

	s.proxy.BlackHole(false)
	require.Greater(t, hold(t, ready(t, l), "key").Fence(), second.Fence())
}

func TestServiceReturnsAfterTheServerHasLostItsData(t *testing.T) {
	t.Parallel()
	old, empty := zktest.Start(t), zktest.Start(t)
	var current atomic.Pointer[zktest.Server]
	current.Store(old)
	l := open(t, []string{old.Addr()}, zklock.WithTimeout(shortSession), zklock.WithSessionTimeout(shortSession),
		zklock.WithDialer(func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, current.Load().Addr())
		}))
	first := hold(t, ready(t, l), "key")

	current.Store(empty)
	old.Kill()
	require.Greater(t, hold(t, ready(t, l), "key").Fence(), first.Fence())
}

func TestTLS(t *testing.T) {
	t.Parallel()
	web := httptest.NewTLSServer(nil) // only supplies a certificate for 127.0.0.1
	web.Close()
	key, err := x509.MarshalPKCS8PrivateKey(web.TLS.Certificates[0].PrivateKey)
	require.NoError(t, err)
	keyStore := filepath.Join(t.TempDir(), "server.pem")
	require.NoError(t, os.WriteFile(keyStore, append(
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}),
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: web.Certificate().Raw})...), 0o600))

	addr := redistest.FreeAddr(t)
	host, port, _ := net.SplitHostPort(addr)
	zktest.Start(t, "secureClientPortAddress="+host, "secureClientPort="+port, "ssl.keyStore.location="+keyStore,
		"ssl.clientAuth=none", "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory")

	dialer := tls.Dialer{Config: &tls.Config{RootCAs: x509.NewCertPool()}}
	dialer.Config.RootCAs.AddCert(web.Certificate())
	release(t, hold(t, ready(t, open(t, []string{addr}, longTimeout, zklock.WithDialer(dialer.DialContext))), "key"))
}

// The cases share one ensemble, and each case leaves all servers running.
func TestEnsemble(t *testing.T) {
	e := zktest.StartEnsemble(t, "syncLimit=60") // an isolated server answers reads for 30 seconds
	t.Run("isolated leader", func(t *testing.T) { isolatedServerRenewsNothing(t, e, e.Leader()) })
	t.Run("isolated follower", func(t *testing.T) { isolatedServerRenewsNothing(t, e, e.Except(e.Leader())[0]) })
	t.Run("leader killed under load", func(t *testing.T) { failoverKeepsExclusion(t, e) })
	t.Run("no majority", func(t *testing.T) { minorityGives503(t, e) })
}

func status(l lock.Locker, key string, wait time.Duration) int {
	guard := httplock.New(l, keyfuncs.Const(key), middleware.WithWait(wait), middleware.WithObserver(func(context.Context, lock.Event) {}))
	w := httptest.NewRecorder()
	guard(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})).ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/", nil))
	return w.Code
}

func isolatedServerRenewsNothing(t *testing.T, e zktest.Ensemble, srv *zktest.Server) {
	s := newSite(t, srv)
	l, peer := s.direct(zklock.WithSessionTimeout(shortSession)), s.direct(zklock.WithTimeout(shortSession/2))
	lease := hold(t, l, "key")
	hold(t, peer, "other")

	for _, other := range e.Except(srv) {
		other.Pause()
		defer other.Resume()
	}

	deadline := time.After(shortSession)
	require.Equal(t, http.StatusServiceUnavailable, status(peer, "other", 0))
	select {
	case <-lease.Context().Done():
	case <-deadline:
		t.Fatal("the lease has outlived its session")
	}
	require.Len(t, s.children("/locks/key"), 1, "the server must still answer reads")
}

// A section checks the holders of one key.
type section struct {
	inside atomic.Int64
	fence  atomic.Uint64
}

func (s *section) run(t *testing.T, lease lock.Lease) {
	assert.EqualValues(t, 1, s.inside.Add(1), "holders overlap")
	assert.Less(t, s.fence.Swap(lease.Fence()), lease.Fence())
	time.Sleep(time.Millisecond)
	s.inside.Add(-1)
}

func failoverKeepsExclusion(t *testing.T, e zktest.Ensemble) {
	newPod := func() *zklock.Locker {
		return ready(t, open(t, e.Addrs(), zklock.WithRoot("/failover"), zklock.WithTimeout(shortSession), zklock.WithSessionTimeout(time.Minute)))
	}
	holder := newPod()
	long := hold(t, holder, "long")

	var load sync.WaitGroup
	defer load.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	sections := map[string]*section{"a": {}, "b": {}}
	var grants []*atomic.Int64
	for range 3 {
		l := newPod()
		for _, key := range []string{"a", "a", "b"} {
			count := new(atomic.Int64)
			grants = append(grants, count)
			load.Go(func() {
				for ctx.Err() == nil {
					if lease, err := l.Acquire(ctx, key, lock.Options{Wait: patience}); err == nil {
						sections[key].run(t, lease)
						assert.NotErrorIs(t, lease.Release(ctx), lock.ErrLost)
						count.Add(1)
					} else if ctx.Err() == nil {
						assert.ErrorIs(t, err, lock.ErrUnavailable)
						time.Sleep(tick)
					}
				}
			})
		}
	}

	awaitProgress := func() {
		for _, count := range grants {
			count.Store(0)
		}
		for _, count := range grants {
			require.Eventually(t, func() bool { return count.Load() >= 10 }, patience, tick)
		}
	}

	for range testkit.Size(1, 10) {
		awaitProgress()
		leader := e.Leader()
		leader.Kill()
		awaitProgress()
		leader.Restart()
		leader.AwaitServing()
	}

	stop()
	load.Wait()
	require.Equal(t, http.StatusTooManyRequests, status(newPod(), "long", 0))
	ready(t, holder)
	release(t, long)
}

func minorityGives503(t *testing.T, e zktest.Ensemble) {
	newPod := func() *zklock.Locker { return ready(t, open(t, e.Addrs(), zklock.WithRoot("/minority"))) }
	l, peer := newPod(), newPod()
	lease := hold(t, l, "held")

	followers := e.Except(e.Leader())
	for _, srv := range followers {
		srv.Kill()
	}

	var requests sync.WaitGroup
	for _, pod := range []lock.Locker{l, peer} {
		for _, key := range []string{"held", "free"} {
			for _, wait := range []time.Duration{0, tick, time.Second} {
				requests.Go(func() { assert.Equal(t, http.StatusServiceUnavailable, status(pod, key, wait), "%s, %v", key, wait) })
			}
		}
	}
	requests.Wait()
	require.Error(t, lease.Release(t.Context()))

	for _, srv := range followers {
		srv.Restart()
	}
	for _, pod := range []lock.Locker{peer, l} {
		for _, key := range []string{"held", "free"} {
			require.Eventually(t, func() bool { return status(pod, key, time.Second) == http.StatusOK }, patience, tick)
		}
	}
}
