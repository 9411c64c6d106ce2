package zktest

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// An Ensemble is a set of servers that replicate each other.
type Ensemble []*Server

// StartEnsemble starts three servers and waits until all of them serve. The
// settings are as in [Start].
func StartEnsemble(t testing.TB, settings ...string) Ensemble {
	t.Helper()
	e := make(Ensemble, 3)
	settings = slices.Clone(settings)
	for i := range e {
		_, electionPort, _ := net.SplitHostPort(redistest.FreeAddr(t))
		settings = append(settings, fmt.Sprintf("server.%d=%s:%s", i+1, redistest.FreeAddr(t), electionPort))
	}

	for i := range e {
		dir := t.TempDir()
		require.NoError(t, os.WriteFile(filepath.Join(dir, "myid"), fmt.Append(nil, i+1), 0o600))
		e[i] = launch(t, dir, settings)
	}

	for _, srv := range e {
		srv.AwaitServing()
	}
	return e
}

// Addrs returns the client addresses of all servers.
func (e Ensemble) Addrs() []string {
	addrs := make([]string, len(e))
	for i, srv := range e {
		addrs[i] = srv.Addr()
	}
	return addrs
}

// Leader waits until a server leads, and returns that server.
func (e Ensemble) Leader() *Server {
	t := e[0].t
	t.Helper()
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		for _, srv := range e {
			if srv.mode() == "leader" {
				return srv
			}
		}
	}
	t.Fatalf("zktest: no leader after %v", patience)
	return nil
}

// Except returns the other servers.
func (e Ensemble) Except(srv *Server) Ensemble {
	return slices.DeleteFunc(slices.Clone(e), func(other *Server) bool { return other == srv })
}
