package main

import (
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
)

// chaos runs the script and returns its exit status and its last line.
func chaos(t *testing.T, args ...string) (status int, verdict string) {
	cmd := exec.Command("../../../scripts/chaos", args...)
	if slices.Contains(args, "-break") {
		cmd.Env = append(cmd.Environ(), "TMPDIR="+t.TempDir()) // discards the saved history
	}
	p := proctest.Start(t, cmd)
	<-p.Exited()
	output := strings.TrimSpace(p.Output())
	if testkit.Soak {
		t.Log(output)
	}
	return p.ExitCode(), output[strings.LastIndexByte(output, '\n')+1:]
}

func TestGuaranteesHold(t *testing.T) {
	t.Parallel()
	for _, s := range testkit.Size([]setup{{"redis", history.Redislock}}, allSetups()) {
		t.Run(s.String(), func(t *testing.T) {
			t.Parallel()
			status, verdict := chaos(t, "-backend", s.backend, "-locker", s.locker, "-d", testkit.Size("20s", "5m"))
			require.Regexp(t, "^OK", verdict)
			require.Zero(t, status)
		})
	}
}

func allSetups() (all []setup) {
	for name, b := range backends {
		for _, locker := range b.lockers {
			all = append(all, setup{name, locker})
		}
	}
	return all
}

func TestDefectsAreFound(t *testing.T) {
	t.Parallel()
	checks := map[string]string{
		"exclusion": "exclusion", "fence": "register", "fingerprint": "responses", "record": "effects", "result": "results",
		"slots": "slots", "slot-ttl": "recovery", "outcome": "outcomes", "transport": "budgets", "shard": "shards",
	}
	arguments := map[string][]string{"outcome": {"-fault", "long outage"}, "shard": {"-backend", "cluster", "-fault", "kill a master"}}

	for _, defect := range testkit.Size(defects[:1], defects) {
		t.Run(defect, func(t *testing.T) {
			status, verdict := chaos(t, append(arguments[defect], "-break", defect, "-d", testkit.Size("5s", "20s"))...)
			require.Regexp(t, "^VIOLATION of .*"+checks[defect], verdict)
			require.Equal(t, 1, status)
		})
	}
}

func TestInvalidArguments(t *testing.T) {
	for _, args := range [][]string{{"-backend", "etcd"}, {"-locker", "pglock"}, {"-break", "all"}, {"-d", "0s"}, {"redis"}} {
		status, verdict := chaos(t, args...)
		require.Contains(t, verdict, args[0])
		require.Equal(t, 2, status)
	}
}
