//go:build soak

package main_test

import (
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func TestEachLockScenarioPrintsItsTable(t *testing.T) {
	p := start(t, "-quick")
	require.Zero(t, wait(t, p))
	assert.NotContains(t, p.Output(), "ERROR")
	assert.Regexp(t, `reqlock, singleshard, redsynclock, redsync v\S+, bsm/redislock v\S+, rueidislock v\S+, .+, on go-redis v\S+; \d+ cores, go\S+ \S+, Redis \d\S+; quick: .+\n`, p.Output())

	all := []string{"reqlock", "singleshard", "redsynclock", "redsync", "bsm/redislock", "rueidislock", "redsync+pipeline", "bsm+pipeline", "redsync+pipeline+fence"}
	limited := append(slices.Clone(all), "sync.Mutex")
	for _, c := range []struct {
		scenario string
		figures  int
		names    []string
	}{
		{"b", 10, limited},
		{"f", 6, all},
	} {
		lines := table(t, p.Output(), c.scenario, "  +")
		require.Len(t, lines, 1+len(c.names))
		assert.Len(t, lines[0], c.figures)
		for i, name := range c.names {
			row := lines[1+i]
			assert.Equal(t, name, row[0])
			assert.Len(t, row[1:], c.figures)
			assert.Regexp(t, `^\d+(\.\d+)?$`, row[1], "%s of %s", lines[0][0], name)
		}
	}
}

func TestNoProcessRemainsAfterASignal(t *testing.T) {
	for _, c := range []struct {
		name   string
		signal syscall.Signal
		group  bool // whether all processes get the signal, as from a terminal
		own    bool // whether the benchmark starts its own redis-server
		want   string
	}{
		{"Ctrl-C", syscall.SIGINT, true, false, "bench: interrupt"},
		{"interrupt", syscall.SIGINT, false, false, "bench: interrupt"},
		{"terminate", syscall.SIGTERM, false, false, "bench: terminated"},
		{"kill", syscall.SIGKILL, false, false, ""},
		{"Ctrl-C, own server", syscall.SIGINT, true, true, "bench: interrupt"},
		{"terminate, own server", syscall.SIGTERM, false, true, "bench: terminated"},
		{"kill, own server", syscall.SIGKILL, false, true, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			args := []string{"-scenario", "b", "-only", "reqlock"}
			all := 6 // the benchmark, three workers, sh and redis-server
			working := func() bool { return true }
			if !c.own {
				server := redistest.Start(t)
				args, all = append(args, "-redis", server.Addr()), 4
				working = func() bool { return len(server.Keys("reqlock:{bench:*:key}:lock")) == 1 }
			}

			p := start(t, args...)
			group := p.Pid()
			require.Eventually(t, func() bool { return members(t, group) == all && working() }, 20*time.Second, 10*time.Millisecond)

			to := group
			if c.group {
				to = -group
			}
			require.NoError(t, syscall.Kill(to, c.signal))
			require.NotZero(t, wait(t, p))
			require.Eventually(t, func() bool { return members(t, group) == 0 }, 10*time.Second, 10*time.Millisecond)
			assert.Contains(t, p.Output(), c.want)
		})
	}
}

// members counts the processes of a group.
func members(t *testing.T, group int) int {
	t.Helper()
	out, err := exec.Command("ps", "-A", "-o", "pgid=,stat=").Output()
	require.NoError(t, err)
	n := 0
	for line := range strings.Lines(string(out)) {
		f := strings.Fields(line)
		if f[0] == strconv.Itoa(group) && !strings.HasPrefix(f[1], "Z") {
			n++
		}
	}
	return n
}
