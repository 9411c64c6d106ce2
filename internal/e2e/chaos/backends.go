package main

import (
	"path"
	"testing"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
)

// A backend is a set of running servers.
type backend struct {
	config   history.PodConfig // the fields that locate the servers
	servers  []string          // addresses that the pods reach through proxies
	faults   []fault
	recovery time.Duration // documented time for which a key can stay blocked after a fault

	loadFaults func(*load) []fault          // further faults, which start requests; can be nil
	commits    func() (kept, lost []string) // returns History.Committed and LostCommits; nil without transactions
	shards     *history.Shards              // effect of the current fault, which sets it; nil without shards
}

// A setup is a back end with one of its Lockers.
type setup struct {
	backend string
	locker  string // "" if the back end is not Redis
}

func (s setup) String() string { return path.Join(s.backend, s.locker) }

// backends has the function that starts each back end, and its Lockers. The first Locker is the default.
var backends = map[string]struct {
	start   func(testing.TB, setup) backend
	lockers []string
}{
	"redis":       {startRedis, redisLockers},
	"singleshard": {startRedis, []string{history.Redislock}},
	"sentinel":    {startSentinel, redisLockers},
	"cluster":     {startCluster, redisLockers},
	"quorum":      {startQuorum, redisLockers},
	"postgres":    {startPostgres, []string{""}},
	"zookeeper":   {startZooKeeper, []string{""}},
}

var redisLockers = []string{history.Redislock, history.Redsynclock}

func await(t testing.TB, what string, done func() bool) {
	for deadline := time.Now().Add(time.Minute); !done(); time.Sleep(pollInterval) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}
