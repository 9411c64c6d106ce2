package examples_test

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// nginxConfig keeps all files of nginx in its own directory. Its argument is the rest of the http block.
const nginxConfig = `
daemon off;
master_process off;
pid nginx.pid;
error_log stderr notice;
events {}
http {
	access_log off;
	client_body_temp_path tmp;
	proxy_temp_path tmp;
	fastcgi_temp_path tmp;
	uwsgi_temp_path tmp;
	scgi_temp_path tmp;
	%s
}
`

// defaultProxy has none of the recommended settings, so nginx buffers and uses HTTP/1.0. The
// second pod is a backup, so that a test knows which pod runs a request.
const defaultProxy = `
upstream pods {
	server %s;
	server %s backup;
}
server {
	listen %s;
	location / { proxy_pass http://pods; }
	%s
}
`

// runNginx starts an nginx with the given directives in its http block.
func runNginx(t *testing.T, directives string) {
	nginx := testkit.Program(t, "nginx", "apt-get install nginx")
	dir := t.TempDir()
	config := filepath.Join(dir, "nginx.conf")
	require.NoError(t, os.WriteFile(config, fmt.Appendf(nil, nginxConfig, directives), 0o600))

	// nginx logs its version after it has opened the socket.
	proctest.Start(t, exec.Command(nginx, "-p", dir, "-c", config, "-e", "stderr")).WaitFor(": nginx/")
}

// startNginx returns the URL of an nginx in front of two pods. locations adds routes.
func startNginx(t *testing.T, pods []pod, locations string) (url string) {
	addr := redistest.FreeAddr(t)
	runNginx(t, fmt.Sprintf(defaultProxy, pods[0].addr, pods[1].addr, addr, locations))

	_, port, err := net.SplitHostPort(addr)
	require.NoError(t, err)
	return "http://" + net.JoinHostPort(chromium.Host, port)
}
