// Package zktest runs ZooKeeper servers on loopback until the end of a test.
// A server needs about a second of CPU time to start, so only the full tier
// uses this package.
//
// The servers come from Debian's or Homebrew's zookeeper package. To test
// another release, set ZOOKEEPER_CLASSPATH to its "lib/*".
package zktest

import (
	"io"
	"log"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

const (
	install  = "apt-get install zookeeper"
	patience = 90 * time.Second
)

// defaults allow session timeouts from one second to a minute. Data survives the
// kill of a server without forceSync, because the kernel keeps running.
var defaults = []string{
	"tickTime=500", "initLimit=20", "syncLimit=10", "maxSessionTimeout=60000", "maxClientCnxns=0",
	"forceSync=no", "preAllocSize=1024", "admin.enableServer=false", "4lw.commands.whitelist=*",
}

// jvmFlags reduce the memory and CPU time of a short run.
var jvmFlags = []string{
	"-Xms64m", "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData",
	"-Djava.net.preferIPv4Stack=true", "-Dzookeeper.jmx.log4j.disable=true",
	"-Dorg.slf4j.simpleLogger.defaultLogLevel=error",
}

// A Server is one ZooKeeper process. Restart keeps its address and data, and
// does not wait: call [Server.AwaitServing] afterwards.
type Server struct {
	*proctest.Process
	t    testing.TB
	addr string
}

// Start starts a standalone server and waits until it serves. The settings are
// lines of zoo.cfg that override the defaults.
func Start(t testing.TB, settings ...string) *Server {
	t.Helper()
	srv := launch(t, t.TempDir(), settings)
	srv.AwaitServing()
	srv.warmUp()
	return srv
}

func launch(t testing.TB, dir string, settings []string) *Server {
	t.Helper()
	addr := redistest.FreeAddr(t)
	host, port, _ := net.SplitHostPort(addr)
	lines := append([]string{"dataDir=" + dir, "clientPortAddress=" + host, "clientPort=" + port}, defaults...)
	config := filepath.Join(dir, "zoo.cfg")
	require.NoError(t, os.WriteFile(config, []byte(strings.Join(append(lines, settings...), "\n")), 0o600))

	cmd := exec.Command(testkit.Program(t, "java", install), jvmFlags...)
	cmd.Args = append(cmd.Args, "-cp", classpath(t), "org.apache.zookeeper.server.quorum.QuorumPeerMain", config)
	return &Server{Process: proctest.Start(t, cmd), t: t, addr: addr}
}

func classpath(t testing.TB) string {
	t.Helper()
	if path := os.Getenv("ZOOKEEPER_CLASSPATH"); path != "" {
		return path
	}

	for _, path := range []string{
		// Debian's manifest omits netty-codec, which TLS needs.
		"/usr/share/java/zookeeper.jar:/usr/share/java/netty-codec.jar:/usr/share/java/slf4j-simple.jar",
		// Homebrew has the jars in libexec/lib, or in libexec for older versions.
		"/opt/homebrew/opt/zookeeper/libexec/*:/opt/homebrew/opt/zookeeper/libexec/lib/*",
		"/usr/local/opt/zookeeper/libexec/*:/usr/local/opt/zookeeper/libexec/lib/*",
	} {
		if found, _ := filepath.Glob(filepath.SplitList(path)[0]); len(found) > 0 {
			return path
		}
	}

	testkit.Missing(t, "ZooKeeper is not installed: run "+install)
	return ""
}

// Addr returns the host:port for clients.
func (srv *Server) Addr() string { return srv.addr }

// AwaitServing waits until the server accepts sessions. A member of an ensemble
// needs a majority for that.
func (srv *Server) AwaitServing() {
	srv.t.Helper()
	for deadline := time.After(patience); srv.mode() == ""; {
		select {
		case <-srv.Exited():
			srv.t.Fatalf("zktest: %s has exited", srv.addr)
		case <-deadline:
			srv.t.Fatalf("zktest: %s does not serve after %v", srv.addr, patience)
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// warmUp makes the JVM compile the server's code for writes, and leaves no node behind.
// A Locker's first call creates 256 nodes. That takes four times as long on a new JVM,
// and can then exceed the Locker's timeout on a busy machine.
func (srv *Server) warmUp() {
	srv.t.Helper()
	conn := srv.Client(srv.t)
	defer conn.Close()

	const path = "/warm-up"
	createAndDelete := []any{
		&zk.CreateRequest{Path: path, Data: []byte("0"), Acl: zk.WorldACL(zk.PermAll)},
		&zk.DeleteRequest{Path: path},
	}
	for range 10 {
		_, err := conn.Multi(slices.Repeat(createAndDelete, 100)...)
		require.NoError(srv.t, err)
	}
}

// mode returns "standalone", "leader" or "follower", or "" if the server does not serve.
func (srv *Server) mode() string {
	_, rest, _ := strings.Cut(srv.Command("srvr"), "Mode: ")
	mode, _, _ := strings.Cut(rest, "\n")
	return mode
}

// Command returns the reply to a four-letter command such as "wchp", or "" if
// the server does not respond.
func (srv *Server) Command(word string) string {
	conn, err := net.DialTimeout("tcp", srv.addr, time.Second)
	if err != nil {
		return ""
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(2 * time.Second))
	_, _ = io.WriteString(conn, word)
	reply, _ := io.ReadAll(conn)
	return string(reply)
}

// Client opens a session that ends with the test t.
func (srv *Server) Client(t testing.TB) *zk.Conn {
	t.Helper()
	conn, _, err := zk.Connect([]string{srv.addr}, time.Minute, zk.WithLogger(log.New(io.Discard, "", 0)))
	require.NoError(t, err)
	t.Cleanup(conn.Close)
	return conn
}
