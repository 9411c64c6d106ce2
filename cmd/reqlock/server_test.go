package main

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func TestSettingsOfASingleServer(t *testing.T) {
	t.Parallel()
	const evicts, user = "maxmemory-policy volatile-lru\n", "user default on nopass +@all "
	hidden := []string{"unknown appendonly", "unknown maxmemory-policy", "unknown min-replicas-to-write", "unknown replicaof", "unknown version"}

	for title, c := range map[string]struct {
		config   string
		status   int
		problems []string
	}{
		"the manual's":             {"", 0, nil},
		"eviction":                 {evicts + "maxmemory 1gb", 1, []string{"FAIL maxmemory-policy"}},
		"eviction without a limit": {evicts, 0, []string{"warn maxmemory-policy"}},
		"the worst last":           {evicts + "appendonly no", 1, []string{"warn maxmemory-policy", "FAIL appendonly"}},
		"no replica and no CONFIG": {"min-replicas-to-write 1\n" + user + "-config", 1, []string{"FAIL min-replicas-to-write"}},
		"min-replicas without lag": {"min-replicas-to-write 1\nmin-replicas-max-lag 0", 0, nil},
		"no INFO":                  {user + "-info", 0, []string{"unknown replicaof", "unknown version"}},
		"no INFO and no CONFIG":    {user + "-info -config", 1, hidden},
	} {
		t.Run(title, func(t *testing.T) {
			t.Parallel()
			s := redistest.Start(t, basicSettings(t), c.config)
			check(t, s.Addr()).expect(t, c.status, c.problems...)
		})
	}
}

// The installed Redis cannot report these values, or only for a moment.
func TestFieldsOfInfo(t *testing.T) {
	t.Parallel()
	const safe = "redis_version:7.0.0 role:master connected_slaves:0 aof_enabled:1 aof_base_size:0 maxmemory_policy:noeviction "

	for fields, c := range map[string]struct {
		status   int
		problems []string
	}{
		"redis_version:6.0.14":                       {1, []string{"FAIL version"}},
		"redis_version:6.2.0":                        {0, nil},
		"redis_version:6.2.6 connected_slaves:1":     {0, []string{"warn version", "unknown unchecked"}},
		"redis_version:6.2.7 connected_slaves:1":     {0, []string{"unknown unchecked"}},
		"redis_version:10.0.0":                       {0, nil},
		"maxmemory_policy:":                          {1, []string{"unknown maxmemory-policy"}},
		"maxmemory_policy:allkeys-lru":               {1, []string{"FAIL maxmemory-policy"}},
		"loading:1 aof_enabled:0":                    {1, []string{"unknown appendonly"}},
		"aof_rewrite_scheduled:1":                    {1, []string{"FAIL appendonly"}},
		"aof_last_bgrewrite_status:err":              {1, []string{"FAIL appendonly"}},
		"aof_rewrite_in_progress:1 aof_base_size:99": {0, []string{"warn appendonly"}},
		"role:active-replica":                        {1, []string{"FAIL replicaof"}},
		"role:replica":                               {1, []string{"unknown min-replicas-to-write", "FAIL replicaof"}},
		"role:arbiter":                               {0, []string{"unknown replicaof"}},
		"cluster_enabled:1":                          {2, nil},
	} {
		t.Run(fields, func(t *testing.T) {
			check(t, startImitation(t, safe+fields)).expect(t, c.status, c.problems...)
		})
	}
}

func TestManualShowsTheOutputForDefaultSettings(t *testing.T) {
	t.Parallel()
	addr := redistest.Start(t).Addr()

	output := strings.ReplaceAll(check(t, addr).output, addr, "localhost:6379")
	assert.Equal(t, fromManual(t, "(?s)```text\n(ok .*?)```"), output)
}

func TestAcceptTurnsOnlyTheNamedFindingsIntoWarnings(t *testing.T) {
	t.Parallel()
	addr := startImitation(t, "redis_version:7.0.0 role:master connected_slaves:0 aof_enabled:0")

	check(t, "-accept", "appendonly", "-accept", "version", addr).expect(t, 1, "warn appendonly", "unknown maxmemory-policy")
	check(t, "-accept", "appendonly", "-accept", "maxmemory-policy", addr).expect(t, 0, "warn appendonly", "warn maxmemory-policy")
}

func TestFirstAppendOnlyFileIsIncomplete(t *testing.T) {
	t.Parallel()
	s := redistest.Start(t, "rdb-key-save-delay 60000000") // a minute for each key
	do(t, "SET record 1", s)
	do(t, "CONFIG SET appendonly yes", s)
	defer do(t, "CONFIG SET appendonly no", s) // ends the process that writes the file

	r := check(t, s.Addr()).expect(t, 1, "FAIL appendonly")
	assert.Contains(t, r.output, "Check again")
}

func TestFullDisk(t *testing.T) {
	t.Parallel()
	if _, err := os.Stat("/dev/full"); err != nil {
		t.Skip("this system has no /dev/full")
	}
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(dir, "appendonlydir"), 0o700))
	require.NoError(t, os.Symlink("/dev/full", filepath.Join(dir, "appendonlydir", "appendonly.aof.1.incr.aof")))
	require.NoError(t, os.Symlink("/dev/full", filepath.Join(dir, "appendonly.aof"))) // before Redis 7
	s := redistest.Start(t, basicSettings(t), "dir "+dir)

	do(t, "SET record 1", s)
	r := check(t, s.Addr()).expect(t, 1, "FAIL appendonly")
	assert.Contains(t, r.output, "cannot write")
}

func TestFailedSnapshotFailsOnlyIfItStopsWrites(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := redistest.Start(t, basicSettings(t), "dir "+dir, "save 3600 1")
	require.NoError(t, os.Mkdir(filepath.Join(dir, "dump.rdb"), 0o700)) // Redis cannot replace a directory.

	do(t, "BGSAVE", s)
	await(t, s.Addr(), 1, "FAIL master")

	do(t, "CONFIG SET stop-writes-on-bgsave-error no", s)
	check(t, s.Addr()).expect(t, 0)
}

func TestVerdictCountsWarningsAndUnknowns(t *testing.T) {
	t.Parallel()
	s := redistest.Start(t, basicSettings(t))
	assert.Contains(t, check(t, s.Addr()).output, "\nThe check passed.\n")

	do(t, "CONFIG SET maxmemory-policy allkeys-lru", s)
	do(t, "ACL SETUSER default -info", s)
	assert.Contains(t, check(t, s.Addr()).output, "\nThe check passed, but found 1 warning on 1 server and 2 unknowns on 1 server.\n")

	do(t, "CONFIG SET maxmemory 1gb", s)
	assert.Contains(t, check(t, s.Addr()).output, "\nThe check failed: maxmemory-policy. It found 2 unknowns on 1 server.\n")
}

func TestReplicaOfAPlainMaster(t *testing.T) {
	t.Parallel()
	master := redistest.Start(t, allSettings(t), podUser(t))
	replica := redistest.Start(t, basicSettings(t), "replicaof "+strings.Replace(master.Addr(), ":", " ", 1))
	logins := replica.Commands("hello")

	await(t, master.Addr(), 1, "unknown unchecked", "FAIL min-replicas-to-write")
	do(t, "CONFIG SET min-replicas-to-write 0", master)
	check(t, "reqlock:"+secret+"@"+master.Addr()).expect(t, 0, "unknown unchecked")
	assert.Equal(t, logins, replica.Commands("hello"), "the check has visited the replica")

	await(t, replica.Addr(), 1, "unknown min-replicas-to-write", "FAIL replicaof")
}

func TestCheckOnlyReads(t *testing.T) {
	t.Parallel()
	s := redistest.Start(t, "maxmemory 1gb", "maxmemory-policy allkeys-lru")
	settings := s.Client().ConfigGet(t.Context(), "*").Val()

	check(t, s.Addr()).expect(t, 1, "FAIL appendonly", "FAIL maxmemory-policy")

	reads := []string{"hello", "ping", "info", "config|get", "config"} // Redis 6.2 does not count subcommands.
	assert.Subset(t, reads, slices.Collect(maps.Keys(s.Commands())))
	assert.Equal(t, settings, s.Client().ConfigGet(t.Context(), "*").Val())
	assert.Empty(t, s.Keys("*"))
}

func TestUserWithoutAPassword(t *testing.T) {
	t.Parallel()
	s := redistest.Start(t, basicSettings(t), "user default on nopass +ping +hello", "user pod on nopass +@all")
	check(t, "redis://pod@"+s.Addr()+"?auth_empty_password=true").expect(t, 0)
}
