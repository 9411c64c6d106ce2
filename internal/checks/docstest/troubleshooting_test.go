package docstest_test

import (
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var (
	// A cause is a field of a degrade.Problem, or the first field of a warning in ginlock.
	causeInCode = regexp.MustCompile(`(?:\bCause:\s+|\bwarning\{)"(\w+)"`)
	causeRow    = regexp.MustCompile("(?m)^\\| (`\\w+`(?:, `\\w+`)*) \\| \\S")
)

// This function compiles the code in docs/operation/troubleshooting.md.
func _() {
	slog.SetLogLoggerLevel(slog.LevelDebug)
}

func TestTroubleshootingExplainsEveryCause(t *testing.T) {
	t.Chdir("../../..")
	var reported []string
	for _, root := range []string{"ginlock", "httplock", "internal", "keyfuncs", "middleware"} {
		for _, file := range goFiles(t, root) {
			if strings.HasSuffix(file, "_test.go") {
				continue
			}
			for _, cause := range causeInCode.FindAllStringSubmatch(read(t, file), -1) {
				reported = append(reported, "`"+cause[1]+"`")
			}
		}
	}
	slices.Sort(reported)

	_, section, found := strings.Cut(read(t, "docs/operation/troubleshooting.md"), "\n## A feature does not work\n")
	require.True(t, found)
	section, _, _ = strings.Cut(section, "\n## ")
	var explained []string
	for _, row := range causeRow.FindAllStringSubmatch(section, -1) {
		explained = append(explained, strings.Split(row[1], ", ")...)
	}
	assert.ElementsMatch(t, slices.Compact(reported), explained, "list A is from the code, and list B from the page")
}
