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

func TestInstallingByTheReadmeBuildsAndRaisesNeitherGoNorGin(t *testing.T) {
	publish(t)
	for name, tt := range map[string]struct{ modules, sources []string }{
		"new module": {sources: []string{root + "/examples/quickstart/main.go"}},
		"with gin": {
			modules: []string{"github.com/gin-gonic/gin v1.10.0"},
			sources: []string{root + "/examples/quickstart/main.go", "testdata/imports.go"},
		},
		"without gin": {modules: []string{"github.com/imroc/req/v3 v3.56.0"}, sources: []string{"testdata/client/main.go"}},
	} {
		t.Run(name, func(t *testing.T) {
			dir := newModule(t, tt.modules, tt.sources)
			for _, args := range installCommands(t) {
				runGo(t, dir, args...)
			}

			runGo(t, dir, "build", "-o", os.DevNull)
			for _, module := range append(tt.modules, "go 1.27.0") {
				path, _, _ := strings.Cut(module, " ")
				assert.Equal(t, module, runGo(t, dir, "list", "-m", path))
			}
		})
	}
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
// newModule replaces that version with this checkout.
func publish(t *testing.T) {
	proxy := t.TempDir()
	require.NoError(t, os.CopyFS(proxy, fstest.MapFS{
		reqlock + "/@v/list":        {Data: []byte("v0.0.1\n")},
		reqlock + "/@v/v0.0.1.info": {Data: []byte(`{"Version":"v0.0.1"}`)},
	}))
	t.Setenv("GOPROXY", "file://"+proxy+","+runGo(t, ".", "env", "GOPROXY"))
}

// newModule creates a module for Go 1.27 that requires the modules, and can import this checkout.
func newModule(t *testing.T, modules, sources []string) (dir string) {
	dir = t.TempDir()
	checkout, err := filepath.Abs(root)
	require.NoError(t, err)
	goMod := fmt.Sprintf("module shop\ngo 1.27.0\nrequire (\n%s\n)\nreplace %s => %q\n",
		strings.Join(modules, "\n"), reqlock, checkout)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "go.mod"), []byte(goMod), 0o600))

	for _, source := range sources {
		text, err := os.ReadFile(source)
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(dir, filepath.Base(source)), text, 0o600))
	}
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
