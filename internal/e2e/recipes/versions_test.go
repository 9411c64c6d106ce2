package recipes_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const (
	root    = "../../.."
	reqlock = "github.com/reqlock/reqlock"
)

func TestInstallingByTheReadmeBuildsAndDoesNotRaiseGo(t *testing.T) {
	publish(t)
	dir := newQuickStart(t)
	for _, args := range installCommands(t) {
		runGo(t, dir, args...)
	}

	runGo(t, dir, "build", "-o", os.DevNull)
	assert.Equal(t, "go 1.27.0", runGo(t, dir, "list", "-m", "go"))
}

// installCommands returns the arguments of the go commands with which the README's first shell block starts.
func installCommands(t *testing.T) (commands [][]string) {
	readme, err := os.ReadFile(root + "/README.md")
	require.NoError(t, err)
	_, block, _ := strings.Cut(string(readme), "```sh\n")
	install, _, _ := strings.Cut(block, "\n\n")

	for line := range strings.Lines(install) {
		command, _, _ := strings.Cut(line, "#")
		args, ok := strings.CutPrefix(command, "go ")
		require.True(t, ok, "not a go command: %s", line)
		commands = append(commands, strings.Fields(args))
	}
	return commands
}

// publish lists a version of reqlock in a local module proxy, so that go get needs no public release.
// newQuickStart replaces that version with this checkout.
func publish(t *testing.T) {
	proxy := t.TempDir()
	require.NoError(t, os.CopyFS(proxy, fstest.MapFS{
		reqlock + "/@v/list":        {Data: []byte("v0.0.1\n")},
		reqlock + "/@v/v0.0.1.info": {Data: []byte(`{"Version":"v0.0.1"}`)},
	}))
	t.Setenv("GOPROXY", "file://"+proxy+","+runGo(t, ".", "env", "GOPROXY"))
}

// newQuickStart creates a module for Go 1.27 that has the quick start's program, and can import this checkout.
func newQuickStart(t *testing.T) (dir string) {
	dir = t.TempDir()
	checkout, err := filepath.Abs(root)
	require.NoError(t, err)
	goMod := fmt.Sprintf("module shop\ngo 1.27.0\nreplace %s => %q\n", reqlock, checkout)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "go.mod"), []byte(goMod), 0o600))

	program, err := os.ReadFile(root + "/examples/quickstart/main.go")
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "main.go"), program, 0o600))
	return dir
}

func runGo(t *testing.T, dir string, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.CommandContext(t.Context(), "go", args...)
	cmd.Dir, cmd.Stderr = dir, &stderr
	out, err := cmd.Output()
	require.NoError(t, err, "go %s: %s", args, &stderr)
	return strings.TrimSpace(string(out))
}
