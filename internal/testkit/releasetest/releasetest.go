// Package releasetest compiles programs against released versions of this module.
package releasetest

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
)

// The released commits.
const (
	First   = "c7d768401a85116269dde40499169bfb5e8c02e0"
	Second  = "71377d021a08e1cb4a61ac98bef0fa25aaf706b3"
	Third   = "fc3b53a6013fc5e03a2cac9ef71f5e1dbd283b1a"
	Fourth  = "80a180a4c54dbb521aab89e8d72593740a22ce67"
	Fifth   = "5a8ad8817229f825e9e6b771b75f304a4ea57354"
	Sixth   = "b0745caca48bf6368329cf620dfbb0a499e12d9d"
	Seventh = "04508a70f619e4adc2f41844cc68ed09a91eca3e"
	Eighth  = "4bfbcfafbc0a0f62a6b6a6e8ab95bfa76e762e98"
	Ninth   = "07b9a86f839b700b6b6573df27d9b2f6fff4c6cd"
)

// InTier reports whether the current tier runs the release. The full tier runs the latest release,
// and those that added a stored format. The soak tier runs all releases.
func InTier(commit string) bool {
	const latest = Ninth
	return testkit.Soak || slices.Contains([]string{First, Second, Third, Fourth, latest}, commit)
}

// Build compiles the files of a main package against a commit, and returns the binary.
func Build(t testing.TB, commit string, files ...string) string {
	t.Helper()
	binary := filepath.Join(t.TempDir(), "released-pod")
	// For file arguments, go build resolves imports in the working directory's module.
	build := exec.Command("go", "build", "-C", extractRelease(t, commit), "-buildvcs=false", "-o", binary)
	for _, name := range files {
		source, err := filepath.Abs(name)
		require.NoError(t, err)
		build.Args = append(build.Args, source)
	}
	output(t, build)
	return binary
}

// extractRelease returns a directory with the source of the release. The path is
// the same in every run, because Go's build cache includes it in its keys.
func extractRelease(t testing.TB, commit string) string {
	t.Helper()
	git := testkit.Program(t, "git", "apt-get install git")
	if exec.Command(git, "cat-file", "-e", commit+"^{commit}").Run() != nil {
		testkit.Missing(t, "the released commit "+commit[:7]+" is not in this clone: use a full git clone, or run git fetch --unshallow")
	}

	cache, err := os.UserCacheDir()
	if err != nil {
		cache = t.TempDir()
	}
	dir := filepath.Join(cache, "reqlock", commit)
	if _, err := os.Stat(dir); err == nil {
		return dir
	}

	require.NoError(t, os.MkdirAll(filepath.Dir(dir), 0o755))
	partial, err := os.MkdirTemp(filepath.Dir(dir), "partial-")
	require.NoError(t, err)
	defer os.RemoveAll(partial)

	repository := string(bytes.TrimSpace(output(t, exec.Command(git, "rev-parse", "--show-toplevel"))))
	untar := exec.Command("tar", "-xf", "-", "-C", partial)
	untar.Stdin = bytes.NewReader(output(t, exec.Command(git, "-C", repository, "archive", commit)))
	output(t, untar)

	if err := os.Rename(partial, dir); err != nil {
		require.DirExists(t, dir, err) // A concurrent run may have been faster.
	}
	return dir
}

func output(t testing.TB, cmd *exec.Cmd) []byte {
	t.Helper()
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	require.NoError(t, err, "%s: %s", cmd, &stderr)
	return out
}
