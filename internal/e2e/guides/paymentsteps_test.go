package guides_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
)

func TestPaymentGuideSteps(t *testing.T) {
	t.Parallel()
	for program, pkg := range map[string]string{"psql": "postgresql-client", "curl": "curl", "openssl": "openssl"} {
		testkit.Program(t, program, "apt-get install "+pkg)
	}
	dir, db := copyProgram(t, "payments"), pgtest.Database(t)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "schema.sql"), []byte(codeBlocks(t, "payments.md", "sql")[0]), 0o600))
	output, _ := runSteps(t, codeBlocks(t, "payments.md", "sh"), dir, "DATABASE_URL="+db)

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
