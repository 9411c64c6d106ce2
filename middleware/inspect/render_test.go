//go:build full

package inspect_test

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// Git for Windows checks a vendor folder out with CRLF. The style is embedded, so the test compiles a program.
func TestPolicyAllowsAStyleWithCRLF(t *testing.T) {
	css, err := os.ReadFile("page.css")
	require.NoError(t, err)
	withCRLF := writeTemp(t, strings.ReplaceAll(string(css), "\n", "\r\n"))
	overlay, err := json.Marshal(map[string]any{"Replace": map[string]string{"page.css": withCRLF}})
	require.NoError(t, err)

	out, err := exec.Command("go", "run", "-overlay", writeTemp(t, string(overlay)), "./testdata/printpage").CombinedOutput()
	require.NoError(t, err, "%s", out)
	policy, page, _ := strings.Cut(string(out), "\n")

	parsed := strings.ReplaceAll(page, "\r\n", "\n") // as a browser does
	_, style, _ := strings.Cut(parsed, "<style>")
	style, _, _ = strings.Cut(style, "</style>")
	require.NotEmpty(t, style)
	hash := sha256.Sum256([]byte(style))
	assert.Contains(t, policy, "'sha256-"+base64.StdEncoding.EncodeToString(hash[:])+"'")
}

// writeTemp returns the path of a new file.
func writeTemp(t *testing.T, content string) string {
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}
