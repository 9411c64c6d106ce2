package docstest_test

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// Git for Windows sets core.autocrlf by default, and a script with CRLF does not start.
func TestCloneOnWindowsKeepsTheLineEndingsOfScripts(t *testing.T) {
	t.Chdir("../../..")
	if _, err := os.Stat(".git"); err != nil {
		t.Skip("the source is not a clone")
	}
	require.FileExists(t, ".gitattributes") // Without this check, go test would not see that git reads the file.

	checkedOut, err := exec.Command("git", "-c", "core.autocrlf=true", "cat-file", "--filters", "HEAD:scripts/test").Output()
	require.NoError(t, err)
	assert.False(t, strings.Contains(string(checkedOut), "\r"), "scripts/test has CRLF")
}
