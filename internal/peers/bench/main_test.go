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

// start starts the benchmark, all of its processes with the race detector.
func start(t *testing.T, args ...string) *proctest.Process {
	t.Helper()
	bin := proctest.Build(t, "github.com/reqlock/reqlock/internal/peers/bench", "-race")
	cmd := exec.Command(bin, args...)
	cmd.Env = append(os.Environ(), "GORACE=atexit_sleep_ms=0") // it sleeps a second in each
	return proctest.Start(t, cmd)
}

// wait waits for the end of the benchmark, which a test takes seconds for.
func wait(t *testing.T, p *proctest.Process) (code int) {
	t.Helper()
	select {
	case <-p.Exited():
	case <-time.After(2 * time.Minute):
		require.Fail(t, "the benchmark does not end")
	}
	return p.ExitCode()
}

// table returns the lines of a scenario's table as cells, a row's name first.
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

func TestMarkdown(t *testing.T) {
	server := redistest.Start(t)
	p := start(t, "-quick", "-markdown", "-scenario", "d,g", "-only", "reqlock,redsync", "-redis", server.Addr())
	require.Zero(t, wait(t, p))
	for scenario, head := range map[string][]string{
		"d": {"mean", "× best", "p50", "p99", "max", "hand-offs"},
		"g": {"waiter", "× best", "to begin with", "pings/s", "holder"},
	} {
		lines := table(t, p.Output(), scenario, ` *\| *`)
		require.Len(t, lines, 4)
		assert.Equal(t, head, lines[0])
		assert.Equal(t, "---"+strings.Repeat("|---:", len(head)), strings.Join(lines[1], "|"))
		for i, name := range []string{"reqlock", "redsync"} {
			assert.Equal(t, name, lines[2+i][0])
			assert.Len(t, lines[2+i][1:], len(head))
		}
	}
	assert.NotContains(t, p.Output(), "\n(a)")
	assert.NotContains(t, p.Output(), "rueidislock")
	assert.Empty(t, slices.DeleteFunc(server.Keys("*"), func(key string) bool {
		return server.Client().PTTL(t.Context(), key).Val() > 0
	}), "keys that stay")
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

func TestRefused(t *testing.T) {
	closed := redistest.Start(t)
	closed.Kill()
	for _, c := range []struct{ args, says string }{
		{"-scenario a,x", `there is no "x", there are a,b,c,d,e,f,g`},
		{"-only bsm", `there is no "bsm", there are reqlock,singleshard,redsynclock,redsync,bsm/redislock,rueidislock`},
		{"-runs 0", "-runs must be at least 1"},
		{"-redis " + closed.Addr(), "bench: ask redis-server at " + closed.Addr()},
	} {
		t.Run(c.args, func(t *testing.T) {
			p := start(t, strings.Fields(c.args)...)
			require.NotZero(t, wait(t, p))
			assert.Contains(t, p.Output(), c.says)
		})
	}
}
