package main

import (
	"context"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	miniserver "github.com/alicebob/miniredis/v2/server"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// secret is a part of every password in these tests. No run may print it.
const secret = "hunter2"

const patience, poll = time.Minute, 50 * time.Millisecond

// TestMain lets the test binary act as the command, which is faster than building it.
func TestMain(m *testing.M) {
	if os.Getenv("REQLOCK_TEST_MAIN") != "" {
		main()
	}
	m.Run()
}

type result struct {
	status int
	output string // both streams
}

// reqlock runs the command with additional variables. It fails the test if the command takes 30 s, or prints a password.
func reqlock(t require.TestingT, env []string, args ...string) result {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	self, err := os.Executable()
	require.NoError(t, err)

	cmd := exec.CommandContext(ctx, self, args...)
	cmd.Env = slices.Concat(os.Environ(), []string{"REQLOCK_TEST_MAIN=1", "REDIS_ADDR=", "GORACE=atexit_sleep_ms=0 halt_on_error=1"}, env)
	output, err := cmd.CombinedOutput()
	status := cmd.ProcessState.ExitCode()

	require.Contains(t, []int{0, 1, 2}, status, "%v\n%s", err, output)
	assert.NotContains(t, string(output), secret)
	return result{status, string(output)}
}

func check(t require.TestingT, args ...string) result {
	return reqlock(t, nil, append([]string{"check"}, args...)...)
}

var problemLine = regexp.MustCompile(`(?m)^(warn|unknown|FAIL) +(\S+) +(.*)$`)

// expect compares the status, and the level and name of each finding that is not ok, in order.
func (r result) expect(t assert.TestingT, status int, problems ...string) result {
	var got []string
	for _, match := range problemLine.FindAllStringSubmatch(r.output, -1) {
		got = append(got, match[1]+" "+match[2])
	}

	assert.Equal(t, problems, got, r.output)
	assert.Equal(t, status, r.status, r.output)
	return r
}

// expectError checks that the check could not run, and that the output has the advice.
func (r result) expectError(t *testing.T, advice string) {
	t.Helper()
	r.expect(t, 2)
	assert.Contains(t, r.output, advice)
}

// await repeats the check until the servers have reached the expected state.
func await(t *testing.T, address string, status int, problems ...string) (last result) {
	t.Helper()
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		last = check(t, address).expect(c, status, problems...)
	}, patience, poll)
	return last
}

// fromManual returns the first group of the pattern's first match in redis.md.
func fromManual(t *testing.T, pattern string) string {
	page, err := os.ReadFile("../../docs/operation/redis.md")
	require.NoError(t, err)
	match := regexp.MustCompile(pattern).FindSubmatch(page)
	require.NotNil(t, match, pattern)
	return string(match[1])
}

// basicSettings returns the manual's settings for a master with at most one replica.
func basicSettings(t *testing.T) string {
	return fromManual(t, "(?s)## Server settings.*?```text\n(.*?)# Only with")
}

// allSettings returns the manual's settings for a master with two replicas. It first restores a
// default of Redis 7 that redistest changes.
func allSettings(t *testing.T) string {
	return "repl-diskless-sync yes\nrepl-diskless-sync-delay 5\n" + fromManual(t, "(?s)## Server settings.*?```text\n(.*?)```")
}

// podUser returns the manual's ACL user "reqlock", with the password secret.
func podUser(t *testing.T) string {
	return strings.Replace(fromManual(t, "(?m)^(user reqlock .*)"), ">secret", ">"+secret, 1)
}

// do runs a command on each server.
func do(t *testing.T, command string, servers ...*redistest.Server) {
	t.Helper()
	var args []any
	for arg := range strings.FieldsSeq(command) {
		args = append(args, arg)
	}
	for _, s := range servers {
		require.NoError(t, s.Client().Do(t.Context(), args...).Err(), command)
	}
}

// startImitation starts a server that has only INFO, with the given fields, and returns its address.
// Like Redis, it quotes the arguments of an unknown command in its error.
func startImitation(t *testing.T, fields string) string {
	s, err := miniserver.NewServer("127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(s.Close)

	require.NoError(t, s.Register("INFO", func(peer *miniserver.Peer, _ string, _ []string) {
		peer.WriteBulk(strings.ReplaceAll(fields, " ", "\r\n"))
	}))
	return s.Addr().String()
}
