package redsynclock_test

import (
	"context"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/once"
)

var (
	anyCall = regexp.MustCompile(`redis\.p?call.*`)

	// literalCall matches a literal command whose key is KEYS[n], and TIME, which has no key.
	literalCall = regexp.MustCompile(`^redis\.p?call\(['"]\w+['"], KEYS\[\d\][,)]|^redis\.p?call\('TIME'\)`)
)

// By default, Alibaba Cloud's proxy reads each script, and refuses one that passes a variable as a key.
func TestLocksReplayAndOncePassNoVariableAsAKey(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	monitor := srv.Monitor(t)
	l := open(t, dial(t, srv.Addr()))
	runner, err := once.New(l, "invoices", time.Hour)
	require.NoError(t, err)

	require.Equal(t, http.StatusOK, post(paymentsPod(t, l), "/", "payment").Code)
	_, _, err = once.Do(t.Context(), runner, "7", func(context.Context) (int, error) { return 1, nil })
	require.NoError(t, err)

	// The files add the scripts that run only under contention or after a failure.
	scripts := readFiles(t, "*.lua", "../redislock/internal/recordstore/lua/*.lua")
	sent := monitor.Stop().Named("eval")
	require.NotEmpty(t, sent)
	for _, eval := range sent {
		scripts = append(scripts, eval.Args[1])
	}

	for _, script := range scripts {
		for _, call := range anyCall.FindAllString(script, -1) {
			assert.Regexp(t, literalCall, call)
		}
	}
}

// readFiles returns the contents of the files that match the patterns. Each pattern must match a file.
func readFiles(t *testing.T, patterns ...string) (contents []string) {
	t.Helper()
	for _, pattern := range patterns {
		names, err := filepath.Glob(pattern)
		require.NoError(t, err)
		require.NotEmpty(t, names, pattern)

		for _, name := range names {
			content, err := os.ReadFile(name)
			require.NoError(t, err)
			contents = append(contents, string(content))
		}
	}
	return contents
}
