package main_test

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// start starts the benchmark. All of its processes run with the race detector.
func start(t *testing.T, args ...string) *proctest.Process {
	t.Helper()
	bin := proctest.Build(t, "github.com/reqlock/reqlock/internal/peers/bench", "-race")
	cmd := exec.Command(bin, args...)
	cmd.Env = append(os.Environ(), "GORACE=atexit_sleep_ms=0") // the default is one second in each process
	return proctest.Start(t, cmd)
}

// wait waits until the benchmark exits, which takes seconds in these tests.
func wait(t *testing.T, p *proctest.Process) (code int) {
	t.Helper()
	select {
	case <-p.Exited():
	case <-time.After(2 * time.Minute):
		require.Fail(t, "the benchmark did not exit")
	}
	return p.ExitCode()
}

// table returns the cells of a scenario's table. Each row starts with its name.
func table(t *testing.T, output, scenario, separator string) [][]string {
	t.Helper()
	_, rest, found := strings.Cut(output, "\n("+scenario+") ")
	require.True(t, found, "scenario %s", scenario)
	_, rest, _ = strings.Cut(rest, "\n\n")
	rest, _, _ = strings.Cut(rest, "\n\n")
	var lines [][]string
	for line := range strings.Lines(rest) {
		lines = append(lines, regexp.MustCompile(separator).Split(strings.Trim(line, " |\n"), -1))
	}
	return lines
}

func TestMarkdownHasOnlyTheSelectedScenariosAndPeers(t *testing.T) {
	server := redistest.Start(t)
	p := start(t, "-quick", "-markdown", "-scenario", "f", "-only", "reqlock,redsync", "-redis", server.Addr())
	require.Zero(t, wait(t, p))

	headings := []string{"served %", "× best", "last answer s", "late ms", "unlock ms", "sent/lock"}
	lines := table(t, p.Output(), "f", ` *\| *`)
	require.Len(t, lines, 4)
	assert.Equal(t, headings, lines[0])
	assert.Equal(t, "---"+strings.Repeat("|---:", len(headings)), strings.Join(lines[1], "|"))
	for i, name := range []string{"reqlock", "redsync"} {
		assert.Equal(t, name, lines[2+i][0])
		assert.Len(t, lines[2+i][1:], len(headings))
	}

	assert.NotContains(t, p.Output(), "\n(b)")
	assert.NotContains(t, p.Output(), "rueidislock")
	assert.Empty(t, slices.DeleteFunc(server.Keys("*"), func(key string) bool {
		return server.Client().PTTL(t.Context(), key).Val() > 0
	}), "keys without a TTL")
}

func TestHTTPScenario(t *testing.T) {
	p := start(t, "-quick", "-markdown", "-scenario", "i")
	require.Zero(t, wait(t, p))
	var names []string
	for _, line := range table(t, p.Output(), "i", ` *\| *`)[2:] {
		names = append(names, line[0])
		assert.NotContains(t, line, "–", "a figure is missing")
	}
	assert.Equal(t, []string{"reqlock", "redsynclock", "redsync", "reqlock, all features", "no guard"}, names)
}

func TestPairsComparesEachPeerWithTheBaselines(t *testing.T) {
	p := start(t, "-quick", "-pairs", "-markdown", "-only", "reqlock,redsync")
	require.Zero(t, wait(t, p))

	var lines [][]string
	for line := range strings.Lines(p.Output()) {
		if strings.HasPrefix(line, "| ") { // skips the separator and log lines
			lines = append(lines, strings.Split(strings.Trim(line, " |\n"), " | "))
		}
	}
	require.NotEmpty(t, lines)
	require.Equal(t, []string{"goroutines", "locks/s", "pod µs", "Redis µs", "÷ redsync", "÷ redsync+pipeline+fence", "slices"}, lines[0])

	var rows []string
	for _, line := range lines[1:] {
		require.Len(t, line, 1+len(lines[0]))
		name, goroutines, toRedsync, toFenced := line[0], line[1], line[5], line[6]
		rows = append(rows, name+" "+goroutines)
		if name == "redsync" {
			assert.Equal(t, "1.00", toRedsync, "row %q", line)
		}
		assert.Equal(t, "–", toFenced, "row %q", line)
	}
	assert.Equal(t, []string{"reqlock 1", "redsync 1", "reqlock 8", "redsync 8", "reqlock 64", "redsync 64"}, rows)
}

func TestFencedPeerIssuesFences(t *testing.T) {
	server := redistest.Start(t)
	p := start(t, "-quick", "-pairs", "-only", "redsync+pipeline+fence", "-redis", server.Addr())
	require.Zero(t, wait(t, p))

	assert.NotEmpty(t, server.Keys("fence:bench:*"))
}

func TestInvalidArgumentsAreReported(t *testing.T) {
	closed := redistest.Start(t)
	closed.Kill()

	for _, c := range []struct{ args, want string }{
		{"-scenario b,x", `unknown name "x"; valid names are b,f,h,i`},
		{"-only bsm", `unknown name "bsm"; valid names are reqlock,singleshard,redsynclock,redsync,bsm/redislock,rueidislock`},
		{"-runs 0", "-runs must be at least 1"},
		{"-redis " + closed.Addr(), "bench: connect to redis-server at " + closed.Addr()},
	} {
		t.Run(c.args, func(t *testing.T) {
			p := start(t, strings.Fields(c.args)...)
			require.NotZero(t, wait(t, p))
			assert.Contains(t, p.Output(), c.want)
		})
	}
}
