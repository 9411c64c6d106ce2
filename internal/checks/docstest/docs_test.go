package docstest_test

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var (
	goCode  = regexp.MustCompile("(?s)```go\n(.*?)```")
	code    = regexp.MustCompile("(?s)```.*?```")
	link    = regexp.MustCompile(`\]\(([^)\s]+)\)`)
	heading = regexp.MustCompile(`(?m)^#+ (.+)$`)
	dropped = regexp.MustCompile(`[^\p{L}\p{N}_ -]`) // from a heading's anchor
)

// pages match the documentation.
var pages = []string{"*.md", "docs/*.md", "docs/*/*.md", "examples/*/*.md", "browser/*.md"}

// sources match the files that compile the Go code of the documentation.
var sources = []string{"internal/checks/docstest/*_test.go", "examples/*/main.go", "internal/e2e/*/docs_test.go", "internal/e2e/guides/*/*.go"}

// TestDocs checks that all Go code in the documentation is compiled, and that all links resolve.
func TestDocs(t *testing.T) {
	t.Chdir("../../..")
	var compiled string
	for _, file := range glob(t, sources...) {
		source := read(t, file)
		compiled += "\n" + source + strings.ReplaceAll(source, "\n\t", "\n") // whole declarations and function bodies
	}
	for _, page := range glob(t, pages...) {
		text := read(t, page)
		for _, block := range goCode.FindAllStringSubmatch(text, -1) {
			assert.True(t, strings.Contains(compiled, "\n"+block[1]), "%s: no source file compiles this code:\n%s", page, block[1])
		}
		for _, to := range link.FindAllStringSubmatch(code.ReplaceAllString(text, ""), -1) {
			if strings.Contains(to[1], "://") {
				continue
			}
			target := page
			path, anchor, _ := strings.Cut(to[1], "#")
			if path != "" {
				target = filepath.Join(filepath.Dir(page), path)
			}
			if _, err := os.Stat(target); assert.NoError(t, err, "%s: %s", page, to[1]) && anchor != "" {
				assert.Contains(t, anchors(read(t, target)), anchor, "%s: %s", page, to[1])
			}
		}
	}
}

// anchors returns the anchors that GitHub gives to the headings of a page.
func anchors(text string) (all []string) {
	for _, h := range heading.FindAllStringSubmatch(code.ReplaceAllString(text, ""), -1) {
		all = append(all, strings.ReplaceAll(dropped.ReplaceAllString(strings.ToLower(h[1]), ""), " ", "-"))
	}
	return all
}

func glob(t *testing.T, patterns ...string) (files []string) {
	t.Helper()
	for _, pattern := range patterns {
		matches, err := filepath.Glob(pattern)
		require.NoError(t, err)
		files = append(files, matches...)
	}
	require.NotEmpty(t, files)
	return files
}

func read(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

// goFiles returns the Go files below root.
func goFiles(t *testing.T, root string) (files []string) {
	t.Helper()
	require.NoError(t, filepath.WalkDir(root, func(path string, _ fs.DirEntry, err error) error {
		switch name := filepath.Base(path); {
		case name == "node_modules":
			return filepath.SkipDir
		case strings.HasSuffix(name, ".go"):
			files = append(files, path)
		}
		return err
	}))
	return files
}
