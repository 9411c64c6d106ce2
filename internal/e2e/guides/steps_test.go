package guides_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func TestChatGuideSteps(t *testing.T) {
	_, pods := runSteps(t, "chat", copyProgram(t, "chat"), "REDIS_ADDR="+redistest.Start(t).Addr(), "OPENAI_API_KEY=")
	assert.Contains(t, bodyOf(t, pods[0].send(t, "ann", "GET /", "")), "<title>Chat</title>")
	assert.Contains(t, bodyOf(t, pods[1].send(t, "ann", "POST /chats/1/messages", `{"id":"1","text":"hello"}`)), "hello")
}

func TestPaymentGuideSteps(t *testing.T) {
	t.Parallel()
	for program, pkg := range map[string]string{"psql": "postgresql-client", "curl": "curl", "openssl": "openssl"} {
		testkit.Program(t, program, "apt-get install "+pkg)
	}
	dir, db := copyProgram(t, "payments"), pgtest.Database(t)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "schema.sql"), []byte(codeBlocks(t, "payments.md", "sql")[0]), 0o600))
	output, _ := runSteps(t, "payments", dir, "DATABASE_URL="+db)

	promised := submatches(`# (\d{3})\b`, strings.Join(codeBlocks(t, "payments.md", "sh"), ""))
	assert.Equal(t, promised, submatches(`HTTP/1.1 (\d{3})`, output), output)
	assert.Equal(t, 1, strings.Count(read(t, filepath.Join(dir, "provider.log")), "POST /refunds"))
}

func submatches(pattern, text string) (all []string) {
	for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1) {
		all = append(all, match[1])
	}
	return all
}

func copyProgram(t *testing.T, name string) (dir string) {
	dir = t.TempDir()
	require.NoError(t, os.CopyFS(dir, os.DirFS(name)))
	return dir
}

// useThisClone makes a new module require this clone, and the versions that the tests have already compiled.
const useThisClone = `
go() {
	command go "$@"
	if [ "$1 $2" = "mod init" ]; then
		cp "$CLONE"/internal/e2e/go.{mod,sum} .
		command go mod edit -module="$3" -replace=github.com/reqlock/reqlock="$CLONE" -droptool=github.com/reqlock/reqlock/internal/e2e/chaos
	fi
}
`

// awaitPods stands for the time in which a reader finds the next block.
const awaitPods = `
for port in 8081 8082; do
	until (: </dev/tcp/localhost/$port) 2>/dev/null; do sleep 0.1; done
done
`

// runSteps runs all shell blocks of a guide in one shell, with free ports. The pods that the steps
// have started run until the test ends.
func runSteps(t *testing.T, guide, dir string, env ...string) (output string, pods []pod) {
	blocks := codeBlocks(t, guide+".md", "sh")
	script := useThisClone + blocks[0] + awaitPods + strings.Join(blocks[1:], "") + "echo all steps have run; wait"
	var ports []string
	for i := range 2 {
		pods = append(pods, pod{addr: redistest.FreeAddr(t)})
		_, port, err := net.SplitHostPort(pods[i].addr)
		require.NoError(t, err)
		ports = append(ports, fmt.Sprint(8081+i), port)
	}
	ports = append(ports, "localhost:8083", redistest.FreeAddr(t)) // the payment provider
	clone, err := filepath.Abs("../../..")
	require.NoError(t, err)
	cmd := exec.Command(testkit.Program(t, "bash", "apt-get install bash"), "-ec", strings.NewReplacer(ports...).Replace(script))
	cmd.Dir, cmd.Env = dir, append(append(os.Environ(), env...), "CLONE="+clone, "no_proxy=localhost")
	shell := proctest.Start(t, cmd)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute) // The steps compile a program.
	defer cancel()
	_, err = shell.Await(ctx, "all steps have run")
	require.NoError(t, err)
	return shell.Output(), pods
}
