// Package pgserver runs a temporary PostgreSQL on loopback, for tests and demos.
// The server and its files are removed when this process ends, even if it is killed.
//
// Its package freeport reserves ports. This group imports no other, and the library does not
// import it.
//
// The environment variable POSTGRES_SERVER selects the program postgres. The other programs must be
// in the same directory.
package pgserver

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"github.com/reqlock/reqlock/internal/pgserver/freeport"
)

// User is the name of the superuser.
const User = "postgres"

const startTimeout = time.Minute

// ErrNotInstalled means that the PostgreSQL server programs were not found.
var ErrNotInstalled = errors.New("PostgreSQL is not installed: run apt-get install postgresql, or brew install postgresql")

// A Server is a PostgreSQL data directory and the process that serves it. Addr and URL
// are safe for concurrent use; the other methods are not.
type Server struct {
	bin, dir string
	password string
	account  account
	port     net.PacketConn // the reservation of the TCP port
	remove   func() error   // the function that stops the server and deletes dir

	process *os.Process // nil while the server is stopped
	exited  chan struct{}
}

// New creates a stopped server. The caller must close it.
func New() (*Server, error) {
	return create(rand.Text(), func(s *Server) error {
		file := filepath.Join(s.dir, "password")
		if err := os.WriteFile(file, []byte(s.password), 0o600); err != nil {
			return err
		}
		if err := s.account.own(file); err != nil {
			return err
		}
		return run(s.command(filepath.Join(s.bin, "initdb"), "--pgdata", s.DataDir(), "--username", User,
			"--pwfile", file, "--auth=md5", "--encoding=UTF8", "--no-locale", "--no-sync"))
	})
}

// Clone copies a stopped server, which is much faster than [New].
func (s *Server) Clone() (*Server, error) {
	return create(s.password, func(clone *Server) error {
		return run(clone.command("cp", "-Rp", s.DataDir(), clone.DataDir()))
	})
}

// ReplaceData gives a stopped server a copy of the data of primary, which must be running.
func (s *Server) ReplaceData(primary *Server) error {
	if err := os.RemoveAll(s.DataDir()); err != nil {
		return err
	}
	return run(s.command(filepath.Join(s.bin, "pg_basebackup"), "--pgdata", s.DataDir(), "--dbname", primary.URL("postgres"),
		"--checkpoint=fast", "--no-sync", "--no-manifest"))
}

// create returns a stopped server with its own port and directory, and calls fill to create its
// data.
func create(password string, fill func(*Server) error) (_ *Server, err error) {
	s := &Server{password: password}
	if s.bin, err = findPrograms(); err != nil {
		return nil, err
	}
	if s.account, err = serverAccount(); err != nil {
		return nil, err
	}
	if s.port, err = freeport.Reserve(); err != nil {
		return nil, err
	}
	if err := s.makeDir(); err != nil {
		return nil, errors.Join(err, s.port.Close(), os.RemoveAll(s.dir))
	}
	if err := fill(s); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

// makeDir creates s.dir and starts the shell that removes it. The shell waits for the
// end of a pipe, which the kernel closes when this process ends.
func (s *Server) makeDir() (err error) {
	if s.dir, err = os.MkdirTemp("", "pgserver-"); err != nil {
		return err
	}
	if err := s.account.own(s.dir); err != nil {
		return err
	}
	shell := s.command("sh", "-c", `read _; "$1/pg_ctl" stop -m immediate -D "$2"; rm -rf -- "$3"`, "sh", s.bin, s.DataDir(), s.dir)
	pipe, err := shell.StdinPipe()
	if err != nil {
		return err
	}
	s.remove = func() error { return errors.Join(pipe.Close(), shell.Wait()) }
	return shell.Start()
}

// Addr returns the host and port, which stay the same across restarts.
func (s *Server) Addr() string { return s.port.LocalAddr().String() }

// DataDir returns the path of the data directory.
func (s *Server) DataDir() string { return filepath.Join(s.dir, "data") }

// URL returns the superuser's URL for a database. The database "postgres" always exists.
func (s *Server) URL(database string) string {
	u := url.URL{Scheme: "postgres", User: url.UserPassword(User, s.password), Host: s.Addr(), Path: database, RawQuery: "sslmode=disable"}
	return u.String()
}

// Start starts a stopped server and waits until it accepts connections. A setting has
// the form "name=value". By default fsync is off, so commits survive [Server.Crash],
// but not a crash of the machine.
func (s *Server) Start(settings ...string) error {
	host, port, _ := net.SplitHostPort(s.Addr())
	args := []string{"-D", s.DataDir(), "-h", host, "-p", port}
	defaults := []string{"unix_socket_directories=", "fsync=off", "shared_buffers=32MB", "max_connections=300"}
	for _, setting := range append(defaults, settings...) {
		args = append(args, "-c", setting)
	}

	log, err := os.Create(filepath.Join(s.dir, "log"))
	if err != nil {
		return err
	}
	defer log.Close()

	cmd := s.command(filepath.Join(s.bin, "postgres"), args...)
	cmd.Stderr = log
	if err := cmd.Start(); err != nil {
		return err
	}

	exited := make(chan struct{})
	s.process = cmd.Process
	s.exited = exited
	go func() {
		_ = cmd.Wait() // the log explains a failure
		close(exited)
	}()

	if !s.waitUntilReady() {
		s.Crash()
		output, _ := os.ReadFile(log.Name())
		return fmt.Errorf("pgserver: PostgreSQL did not start:\n%s", output)
	}
	return nil
}

// waitUntilReady polls the status line of the PID file, as pg_ctl does.
func (s *Server) waitUntilReady() bool {
	for deadline := time.Now().Add(startTimeout); time.Now().Before(deadline); {
		status, _ := os.ReadFile(filepath.Join(s.DataDir(), "postmaster.pid"))
		if bytes.Contains(status, []byte("\nready")) {
			return true
		}
		select {
		case <-s.exited:
			return false
		case <-time.After(10 * time.Millisecond):
		}
	}
	return false
}

// Stop disconnects all clients and shuts the server down cleanly.
func (s *Server) Stop() { s.stop(syscall.SIGINT) }

// Crash stops the server without a checkpoint. The next start runs crash recovery.
func (s *Server) Crash() { s.stop(syscall.SIGQUIT) }

func (s *Server) stop(signal os.Signal) {
	if s.process != nil {
		_ = s.process.Signal(signal) // the process may have exited already
		<-s.exited
		s.process = nil
	}
}

// Close stops the server and deletes its files.
func (s *Server) Close() error {
	s.Crash()
	return errors.Join(s.remove(), s.port.Close())
}

func (s *Server) command(program string, args ...string) *exec.Cmd {
	cmd := exec.Command(program, args...)
	cmd.Dir = "/"
	cmd.Env = append(os.Environ(), "LC_ALL=C")
	cmd.SysProcAttr = s.account.attributes()
	return cmd
}

func run(cmd *exec.Cmd) error {
	if output, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("pgserver: %s: %w\n%s", cmd.Path, err, output)
	}
	return nil
}

// findPrograms returns the directory of the server programs. Most packages install
// them outside PATH.
func findPrograms() (string, error) {
	selected := os.Getenv("POSTGRES_SERVER")
	path, err := exec.LookPath(cmp.Or(selected, "postgres"))
	if err == nil {
		path, err = filepath.EvalSymlinks(path)
		return filepath.Dir(path), err
	}
	if selected != "" {
		return "", fmt.Errorf("pgserver: POSTGRES_SERVER must be the absolute path of the program postgres: %w", err)
	}

	for _, dir := range []string{"/usr/lib/postgresql/*", "/usr/pgsql-*", "/opt/homebrew/opt/postgresql*", "/usr/local/opt/postgresql*"} {
		if paths, _ := filepath.Glob(dir + "/bin/postgres"); len(paths) > 0 {
			return filepath.Dir(paths[len(paths)-1]), nil
		}
	}
	return "", ErrNotInstalled
}
