//go:build full

package zklock_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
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
