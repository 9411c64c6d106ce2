package redistest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/maintnotifications"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
)

// patience is the timeout of every wait for a server. It is long because test machines can be
// slow, and it expires only if something is broken.
const patience = 15 * time.Second

// A Server is a redis-server started by [Start] or a similar function. Addr and Client may be
// called from any goroutine. The other methods can fail the test, so like [testing.T.FailNow] they
// must be called from the test's goroutine, and not concurrently.
type Server struct {
	t      testing.TB
	mode   mode
	port   int
	proc   *proctest.Process
	client *redis.Client
}

// A mode selects whether redis-server runs as a data server or a sentinel.
type mode struct {
	flags []string
	up    string // log text that shows that the server is ready
}

var (
	standalone = mode{up: "Ready to accept connections"} // a data server, which can be a node of a cluster
	sentinel   = mode{flags: []string{"--sentinel"}, up: "Sentinel ID is"}
)

// Start runs a redis-server on a free port of 127.0.0.1 and stops it when the
// test ends, after the cleanups registered later. It returns when the server
// answers PING.
//
// Each config is a line of redis.conf, such as "appendonly yes". It overrides the package's
// defaults, which store nothing on disk. The server's log is shown if the test fails.
func Start(t testing.TB, config ...string) *Server {
	t.Helper()
	return start(t, 1, standalone, config)[0]
}

// StartMasters starts n independent servers, each as [Start] does.
func StartMasters(t testing.TB, n int, config ...string) []*Server {
	t.Helper()
	return start(t, n, standalone, config)
}

// start starts n servers concurrently.
func start(t testing.TB, n int, mode mode, config []string) []*Server {
	t.Helper()
	servers := make([]*Server, n)
	for i := range servers {
		servers[i] = &Server{t: t, mode: mode}
		servers[i].launch(config)
	}
	for _, s := range servers {
		s.await(config)
	}
	return servers
}

// launch starts the process on a port that is free now.
func (s *Server) launch(config []string) {
	s.t.Helper()
	bin := testkit.Program(s.t, cmp.Or(os.Getenv("REDIS_SERVER"), "redis-server"), "apt-get install redis-server, or brew install redis")
	s.port = freePort(s.t)
	conf := configure(s.t, s.port, config)
	cmd := exec.Command(bin, append([]string{conf}, s.mode.flags...)...)
	cmd.Dir = filepath.Dir(conf)
	s.proc = proctest.Start(s.t, cmd)
}

// await waits until the launched server replies to PING.
func (s *Server) await(config []string) {
	s.t.Helper()
	for { // Retry if another process takes the port first.
		err := s.ready()
		if err == nil {
			break
		}
		if !errors.Is(err, errPortTaken) {
			s.t.Fatal(err)
		}
		s.launch(config)
	}

	// Keep the handshake minimal, because it appears in Monitor and Commands.
	s.client = redis.NewClient(&redis.Options{
		Addr:                     s.Addr(),
		Password:                 passwordIn(config),
		ContextTimeoutEnabled:    true,
		DisableIdentity:          true,
		MaintNotificationsConfig: &maintnotifications.Config{Mode: maintnotifications.ModeDisabled},
	})
	s.t.Cleanup(func() { _ = s.client.Close() })
	s.ping()
}

// passwordIn returns the argument of requirepass in config, or "" if there is none.
func passwordIn(config []string) string {
	for _, line := range config {
		if password, found := strings.CutPrefix(line, "requirepass "); found {
			return strings.Trim(password, `"`)
		}
	}
	return ""
}

// Addr returns the host:port of the server. Restart keeps the address.
func (s *Server) Addr() string { return loopback(s.port) }

// Client returns a client for the test's own use, always the same one. It is
// closed when the test ends, after the cleanups registered since Start.
func (s *Server) Client() *redis.Client { return s.client }

// Pause stops the server (SIGSTOP). Connections stay open and new ones are accepted, but no
// command gets a reply. The server runs the buffered commands after Resume.
func (s *Server) Pause() { s.t.Helper(); s.proc.Pause() }

// Resume continues a paused server (SIGCONT).
func (s *Server) Resume() { s.t.Helper(); s.proc.Resume() }

// Kill kills the server (SIGKILL) and waits until it has exited. Open connections are reset, and
// new connections are refused.
func (s *Server) Kill() { s.proc.Kill() }

// Restart starts the server again with the same port and configuration, and returns when it
// replies to PING. A running server is killed first. With "appendonly yes", all acknowledged
// writes survive. By default, all data is lost.
func (s *Server) Restart() {
	s.t.Helper()
	deadline := time.Now().Add(patience)
	for {
		s.proc.Restart()
		err := s.ready()
		if err == nil {
			break
		}

		// A child of the old process may still hold the port.
		if !errors.Is(err, errPortTaken) || time.Now().After(deadline) {
			s.t.Fatal(err)
		}
	}

	s.ping()
}

var errPortTaken = errors.New("redistest: start redis-server: the port is taken")

// ready waits until the process's own log shows that it is ready. PING would be unreliable,
// because another test's server may have taken the port.
func (s *Server) ready() error {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	_, err := s.proc.Await(ctx, s.mode.up)
	if err == nil {
		return nil
	}
	if _, taken := s.proc.Await(ctx, "Address already in use"); taken == nil {
		return errPortTaken
	}
	return fmt.Errorf("redistest: start redis-server: %w", err)
}

func (s *Server) ping() {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if err := s.client.Ping(ctx).Err(); err != nil {
		s.t.Fatalf("redistest: ping redis-server: %v", err)
	}
}

// configure writes a redis.conf to a new directory and returns its path.
func configure(t testing.TB, port int, config []string) string {
	t.Helper()
	lines := append([]string{
		"bind 127.0.0.1",
		fmt.Sprintf("port %d", port),
		"daemonize no",
		"loglevel notice", // the method ready waits for a line of this log level
		`save ""`,
		// Writes to the append-only file must precede the reply to survive Kill. The default setting
		// can postpone a write during an fsync.
		"appendfsync no",
	}, config...)

	path := filepath.Join(t.TempDir(), "redis.conf")
	if err := os.WriteFile(path, []byte(strings.Join(lines, "\n")+"\n"), 0o600); err != nil {
		t.Fatalf("redistest: write configuration: %v", err)
	}
	return path
}
