package zklock_test

import (
	"context"
	"errors"
	"net"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/zklock"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func open(t *testing.T, servers []string, opts ...zklock.Option) *zklock.Locker {
	t.Helper()
	silent := zklock.WithObserver(func(context.Context, lock.Event) {})
	l, err := zklock.New(servers, append([]zklock.Option{silent}, opts...)...)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, l.Close()) })
	return l
}

func TestNewReportsAllInvalidArguments(t *testing.T) {
	_, err := zklock.New(nil, nil, zklock.WithSessionTimeout(10), zklock.WithAuth("", []byte("secret")),
		zklock.WithACL(nil), zklock.WithDialer(nil), zklock.WithObserver(nil), zklock.WithTimeout(0))
	for _, want := range []string{"servers is empty", "option 1 of 7", "WithTimeout", "WithSessionTimeout", "WithAuth", "WithACL", "WithDialer", "WithObserver"} {
		assert.ErrorContains(t, err, want)
	}
	assert.NotContains(t, err.Error(), "secret")

	for _, server := range []string{"", "a,b", "a:2181,b:2181", "a:2181/app", "zk://a", "a:0", " a:2181"} {
		_, err := zklock.New([]string{server}, nil)
		assert.ErrorContains(t, err, "must be one host:port", "%q", server)
	}

	for _, root := range []string{"", "/", "app", "/app/", "/a//b", "/a/../b", "/a\x00"} {
		_, err := zklock.New(nil, zklock.WithRoot(root))
		assert.ErrorContains(t, err, "WithRoot", "%q", root)
	}
}

// The dialer gets the host name, so each connection resolves the name again.
func TestUnreachableServerIsReportedOnce(t *testing.T) {
	t.Parallel()
	var events guardtest.Events
	l := open(t, []string{"zk.invalid"}, zklock.WithObserver(events.Observe),
		zklock.WithDialer(func(_ context.Context, _, addr string) (net.Conn, error) {
			return nil, errors.New("no route to " + addr)
		}))

	for range 3 {
		_, err := l.Acquire(t.Context(), "key", lock.Options{})
		require.ErrorIs(t, err, lock.ErrUnavailable)
		require.ErrorContains(t, err, "no route to zk.invalid:2181")
	}
	guardtest.Await[lock.BackendFailed](t, &events)
	require.Len(t, events.All(), 1)
}

func TestAnotherProtocolIsRecognized(t *testing.T) {
	t.Parallel()
	srv := httptest.NewUnstartedServer(nil)
	srv.Config.ConnContext = func(ctx context.Context, conn net.Conn) context.Context {
		_, _ = conn.Write([]byte("HTTP/1.1 400 Bad Request\r\n\r\n"))
		return ctx
	}
	srv.Start()
	t.Cleanup(srv.Close)
	_, err := open(t, []string{srv.Listener.Addr().String()}).Acquire(t.Context(), "key", lock.Options{})
	require.ErrorContains(t, err, "not from ZooKeeper")
}
