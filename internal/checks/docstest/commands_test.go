package docstest_test

import (
	"go/build"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var (
	goTest       = regexp.MustCompile("\\bgo (?:-C (\\S+) )?test ([^`#\n]*)")
	selector     = regexp.MustCompile(`-(run|bench)[= ]['"]?([^'"\s]+)`)
	buildTags    = regexp.MustCompile(`-tags[= ](\S+)`)
	testFunction = regexp.MustCompile(`(?m)^func ((?:Test|Example|Fuzz|Benchmark)\w*)\(`)
)

// go test succeeds if a name matches nothing, so a reader would not notice an outdated command.
func TestDocumentedTestsAndBenchmarksExist(t *testing.T) {
	t.Chdir("../../..")
	for _, page := range glob(t, pages...) {
		text := read(t, page)
		for _, command := range goTest.FindAllStringSubmatch(text, -1) {
			checkCommand(t, page, command[1], command[2])
		}
	}
}

// checkCommand checks that each alternative of -run and -bench matches a function in the packages of args.
func checkCommand(t *testing.T, page, module, args string) {
	for _, flag := range selector.FindAllStringSubmatch(args, -1) {
		pattern, _, _ := strings.Cut(flag[2], "/") // Subtests are not checked.
		if pattern == "^$" {
			continue
		}

		functions := slices.DeleteFunc(testFunctions(t, module, args), func(name string) bool {
			return strings.HasPrefix(name, "Benchmark") != (flag[1] == "bench")
		})
		names := []string{pattern}
		if !strings.Contains(pattern, "(") {
			names = strings.Split(pattern, "|")
		}

		for _, name := range names {
			found := slices.ContainsFunc(functions, regexp.MustCompile(name).MatchString)
			assert.True(t, found, "%s: -%s=%s matches nothing in: go test %s", page, flag[1], name, args)
		}
	}
}

// testFunctions returns the tests and benchmarks that go test compiles with args.
func testFunctions(t *testing.T, module, args string) (names []string) {
	target := build.Default
	target.GOOS = "linux"
	if tags := buildTags.FindStringSubmatch(args); tags != nil {
		target.BuildTags = strings.Split(tags[1], ",")
	}

	for arg := range strings.FieldsSeq(args) {
		if arg != "." && !strings.HasPrefix(arg, "./") {
			continue
		}
		root, recursive := strings.CutSuffix(filepath.Join(module, arg), "...")
		for _, file := range goFiles(t, filepath.Clean(root)) {
			selected := strings.HasSuffix(file, "_test.go") && (recursive || filepath.Dir(file) == root)
			if !selected {
				continue
			}

			compiled, err := target.MatchFile(filepath.Split(file))
			require.NoError(t, err)
			if !compiled {
				continue
			}
			for _, function := range testFunction.FindAllStringSubmatch(read(t, file), -1) {
				names = append(names, function[1])
			}
		}
	}
	return names
}
