package stacks_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/replay"
)

const timeout = 20 * time.Second

// A service describes two pods that share one Redis.
type service struct {
	handler      handler
	key          keyfuncs.Func // default: the order's ID
	join, replay bool
	options      []middleware.Option
}

type pod struct {
	t      *testing.T
	url    string
	client *http.Client
	guard  *middleware.Guard
	events guardtest.Events
}

func (s stack) start(t *testing.T, svc service) (a, b *pod) {
	redis := redistest.Start(t)
	return s.startPod(t, redis, svc), s.startPod(t, redis, svc)
}

func (s stack) startPod(t *testing.T, redis *redistest.Server, svc service) *pod {
	p, locks := &pod{t: t}, sitetest.OpenLocks(t, redis)
	options := append([]middleware.Option{middleware.WithObserver(p.events.Observe), middleware.WithWait(timeout)}, svc.options...)
	if svc.join {
		options = append(options, middleware.WithJoin(join.New(locks)))
	}
	if svc.replay {
		options = append(options, middleware.WithReplay(replay.New(locks, time.Hour)))
	}
	if svc.key == nil {
		svc.key = keyfuncs.PathValue("id")
	}

	var err error
	p.guard, err = middleware.NewGuard(locks, svc.key, options...)
	require.NoError(t, err)
	p.url, p.client = startServer(t, s.protocol, s.nginx, s.router(p.guard, svc.handler))
	return p
}

// A protocol is the HTTP version of the client. The zero value means HTTP/1.1.
type protocol string

const (
	http1 protocol = "HTTP1.1"
	http2 protocol = "HTTP2"
)

var protocols = []protocol{http1, http2}

// startServer serves h. If nginx has directives, the client connects through an nginx.
func startServer(t *testing.T, p protocol, nginx string, h http.Handler) (url string, client *http.Client) {
	srv := httptest.NewUnstartedServer(h)
	srv.Config.ErrorLog = discardLog
	// With the default send buffer, a handler must compress megabytes before a stalled
	// client blocks it. That takes many seconds with the race detector.
	srv.Config.ConnState = func(conn net.Conn, state http.ConnState) {
		if tcp, ok := conn.(*net.TCPConn); ok && state == http.StateNew {
			_ = tcp.SetWriteBuffer(64 << 10)
		}
	}

	if srv.EnableHTTP2 = p == http2 && nginx == ""; srv.EnableHTTP2 {
		srv.StartTLS()
	} else {
		srv.Start()
	}
	t.Cleanup(srv.Close)

	client = srv.Client()
	if nginx != "" {
		client = startNginx(t, p, srv.Listener.Addr().String(), nginx)
	}
	client.Timeout = timeout
	return srv.URL, client
}

const nginxConfig = `
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
	access_log off;
	client_body_temp_path tmp;
	proxy_temp_path tmp;
	fastcgi_temp_path tmp;
	uwsgi_temp_path tmp;
	scgi_temp_path tmp;
	upstream pods { %s }
	server {
		listen %s;
		location / {
			proxy_pass http://pods;
			proxy_set_header Host $host;
			proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
			proxy_set_header X-Request-Id $request_id;
			%s
		}
	}
}
error_log stderr notice;
`

// runNginx starts an nginx with the directives of its upstream and location blocks.
func runNginx(t *testing.T, upstream, listen, location string) {
	nginx := testkit.Program(t, "nginx", "apt-get install nginx")
	dir := t.TempDir()
	config := filepath.Join(dir, "nginx.conf")
	require.NoError(t, os.WriteFile(config, fmt.Appendf(nil, nginxConfig, upstream, listen, location), 0o600))

	// nginx logs its version after it has opened the socket.
	proctest.Start(t, exec.Command(nginx, "-p", dir, "-c", config, "-e", "stderr")).WaitFor(": nginx/")
}

// startNginx returns a client that sends every request through a new nginx to upstream.
func startNginx(t *testing.T, p protocol, upstream, directives string) *http.Client {
	dir, err := os.MkdirTemp("", "nginx") // The path of t.TempDir is too long for a socket.
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	socket := filepath.Join(dir, "socket")

	listen, versions := socket, new(http.Protocols)
	if p == http2 {
		listen += " http2"
		versions.SetUnencryptedHTTP2(true)
	} else {
		versions.SetHTTP1(true)
	}
	runNginx(t, "server "+upstream+";", "unix:"+listen, directives)

	return &http.Client{Transport: &http.Transport{
		Protocols: versions,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", socket)
		},
	}}
}

// send posts a payment. All payments have the same body and Idempotency-Key.
func (p *pod) send(order string) (*http.Response, error) {
	r, err := http.NewRequestWithContext(p.t.Context(), http.MethodPost, p.url+"/orders/"+order, strings.NewReader(`{"amount":5}`))
	if err != nil {
		return nil, err
	}
	r.Header.Set("Idempotency-Key", "payment-1")
	return p.client.Do(r)
}

func (p *pod) post(order string) *http.Response {
	p.t.Helper()
	resp, err := p.send(order)
	require.NoError(p.t, err)
	p.t.Cleanup(func() { _ = resp.Body.Close() })
	return resp
}

// requireBody checks the status and returns the complete body.
func requireBody(t *testing.T, resp *http.Response, status int) string {
	t.Helper()
	body, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	require.Equal(t, status, resp.StatusCode, "body: %s", body)
	return string(body)
}
