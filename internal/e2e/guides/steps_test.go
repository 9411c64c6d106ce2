package guides_test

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

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func TestChatGuideSteps(t *testing.T) {
	_, pods := runSteps(t, codeBlocks(t, "chat.md", "sh"), copyProgram(t, "chat"), "REDIS_ADDR="+redistest.Start(t).Addr(), "OPENAI_API_KEY=")
	assert.Contains(t, bodyOf(t, pods[0].send(t, "ann", "GET /", "")), "<title>Chat</title>")
	assert.Contains(t, bodyOf(t, pods[1].send(t, "ann", "POST /chats/1/messages", `{"id":"1","text":"hello"}`)), "hello")
}

// copyProgram copies the module examples/NAME out of the checkout. The copy uses the checkout's reqlock.
func copyProgram(t *testing.T, name string) (dir string) {
	t.Helper()
	dir = filepath.Join(t.TempDir(), name)
	for _, cmd := range []*exec.Cmd{
		exec.Command("cp", "-R", examplePath(name), dir),
		exec.Command("go", "-C", dir, "mod", "edit", "-replace=github.com/reqlock/reqlock="+absolute(t, checkout)),
	} {
		output, err := cmd.CombinedOutput()
		require.NoError(t, err, "%s", output)
	}
	return dir
}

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
	cmd := exec.Command(testkit.Program(t, "bash", "apt-get install bash"), "-ec", strings.NewReplacer(ports...).Replace(script))
	cmd.Dir, cmd.Env = dir, append(append(os.Environ(), env...), "no_proxy=localhost")
	shell := proctest.Start(t, cmd)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute) // The steps compile a program.
	defer cancel()
	_, err := shell.Await(ctx, "all steps have run")
	require.NoError(t, err)
	return shell.Output(), pods
}
