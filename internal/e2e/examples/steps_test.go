package examples_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func absolute(t *testing.T, path string) string {
	t.Helper()
	path, err := filepath.Abs(path)
	require.NoError(t, err)
	return path
}

// awaitPods stands for the time in which a reader finds the next block.
const awaitPods = `
for port in 8081 8082; do
	until (: </dev/tcp/localhost/$port) 2>/dev/null; do sleep 0.1; done
done
`

// runSteps runs shell blocks of a guide in one shell, which starts in dir. The first block must start
// pods on the ports 8081 and 8082, which runSteps replaces with free ports. The pods run until the test ends.
func runSteps(t *testing.T, blocks []string, dir string, env ...string) (output string, pods []pod) {
	script := blocks[0] + awaitPods + strings.Join(blocks[1:], "") + "echo all steps have run; wait"
	var ports []string
	for i := range 2 {
		pods = append(pods, pod{addr: redistest.FreeAddr(t)})
		_, port, err := net.SplitHostPort(pods[i].addr)
		require.NoError(t, err)
		ports = append(ports, fmt.Sprint(8081+i), port)
	}
	ports = append(ports, "localhost:8083", redistest.FreeAddr(t)) // the payment provider
	shell := startShell(t, dir, strings.NewReplacer(ports...).Replace(script), "all steps have run", append(env, "no_proxy=localhost")...)
	return shell.Output(), pods
}

// startShell starts a script in dir, and waits until it has printed the awaited text.
func startShell(t *testing.T, dir, script, awaited string, env ...string) *proctest.Process {
	t.Helper()
	cmd := exec.Command(testkit.Program(t, "bash", "apt-get install bash"), "-ec", script)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), env...)
	shell := proctest.Start(t, cmd)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute) // The script can compile a program.
	defer cancel()
	_, err := shell.Await(ctx, awaited)
	require.NoError(t, err)
	return shell
}
