package main

import (
	"context"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

const (
	allData = history.Locks | history.Records | history.Budgets | history.Pools

	// uptimeRounding is the error in the start of a grace period, because Redis rounds its uptime.
	uptimeRounding = time.Second
	gracePeriod    = history.TTL + uptimeRounding
)

func startRedis(t testing.TB, s setup) backend  { return startMasters(t, 1, s.locker) }
func startQuorum(t testing.TB, s setup) backend { return startMasters(t, 3, s.locker) }

// startMasters starts n independent servers.
func startMasters(t testing.TB, n int, locker string) backend {
	servers := redistest.StartMasters(t, n, "appendonly yes")
	mayLose := history.Records | history.Budgets // pools have their own grace period
	if locker == history.Redsynclock {
		mayLose |= history.Locks // it has no grace period if the server has appendonly
	}
	restart := func(random *rand.Rand, stop func(*redistest.Server)) {
		server := pick(random, servers)
		stop(server)
		time.Sleep(between(random, 0, history.TTL/2))
		server.Restart()
		if n > 1 {
			time.Sleep(gracePeriod) // until then, another restart would affect a majority
		}
	}
	return backend{
		config: history.PodConfig{Redis: addresses(servers)}, servers: addresses(servers), recovery: gracePeriod,
		faults: []fault{
			pauseFault("pause Redis", servers),
			fillFault(t, func(random *rand.Rand) *redistest.Server { return pick(random, servers) }),
			{name: "restart Redis", inject: func(random *rand.Rand) { restart(random, (*redistest.Server).Kill) }},
			{name: "restart Redis without data", mayLose: mayLose, inject: func(random *rand.Rand) {
				restart(random, func(server *redistest.Server) { killAndErase(t, server) })
			}},
		},
	}
}

// fillFault puts one master over its memory limit, so that it refuses new data.
func fillFault(t testing.TB, pickMaster func(*rand.Rand) *redistest.Server) fault {
	return fault{name: "fill Redis", inject: func(random *rand.Rand) {
		client := pickMaster(random).Client()
		setLimit := func(bytes string) {
			if err := client.ConfigSet(context.Background(), "maxmemory", bytes).Err(); err != nil {
				t.Fatal(err)
			}
		}
		setLimit("1")
		persist(random)
		setLimit("0") // no limit
	}}
}

func killAndErase(t testing.TB, server *redistest.Server) {
	config, err := server.Client().ConfigGet(context.Background(), "dir").Result()
	if err != nil {
		t.Fatal(err)
	}
	server.Kill()
	if err := errors.Join(
		os.RemoveAll(filepath.Join(config["dir"], "appendonlydir")),
		os.RemoveAll(filepath.Join(config["dir"], "appendonly.aof")), // before Redis 7
	); err != nil {
		t.Fatal(err)
	}
}

func startSentinel(t testing.TB, _ setup) backend {
	s := redistest.StartSentinel(t)
	return backend{
		config:  history.PodConfig{Redis: s.Addrs(), Master: s.Name()},
		servers: append(s.Addrs(), addresses(s.Servers())...), recovery: gracePeriod,
		faults: []fault{
			fillFault(t, func(*rand.Rand) *redistest.Server { return s.Master() }),
			{name: "kill the master", mayLose: allData, inject: func(*rand.Rand) {
				old := s.Master()
				old.Kill()
				s.AwaitMaster(old)
				old.Restart()
				awaitReplica(t, old)
			}},
			{name: "planned failover", mayLose: allData, inject: func(*rand.Rand) {
				old := s.Master()
				s.Failover()
				s.AwaitMaster(old)
				awaitReplica(t, old)
			}},
		},
	}
}

// awaitReplica waits until a former master has the data of the new master.
func awaitReplica(t testing.TB, server *redistest.Server) {
	await(t, "a replica to synchronize", func() bool {
		return strings.Contains(server.Client().Info(context.Background(), "replication").Val(), "master_link_status:up")
	})
}

// startSideRedis starts a store for the features that another back end lacks.
func startSideRedis(t testing.TB) (backend, *redistest.Server) {
	servers := redistest.StartMasters(t, 1)
	return backend{
		config: history.PodConfig{Redis: addresses(servers)}, servers: addresses(servers),
		faults: []fault{fillFault(t, func(*rand.Rand) *redistest.Server { return servers[0] })},
	}, servers[0]
}

// crashRecordsFault restarts a Redis without appendonly, which has the records but not their locks.
// Clients retry finished payments from the moment of the crash.
//
// One pod reaches the new server 2 s late, as an idle pod can. Under load, all pods would otherwise
// restore their claims immediately, and no retry would need the grace period.
func crashRecordsFault(server *redistest.Server, l *load) fault {
	return fault{
		name:    "crash the Redis of the records",
		mayLose: history.Results | history.Budgets, // The pods restore their claims, and pools have a grace period.
		pause:   history.DefaultTTL,                // the grace period of claims
		inject: func(random *rand.Rand) {
			retry := l.finishPayments(random)
			late := pick(random, l.pods).linkTo[server.Addr()]
			late.BlackHole(true)
			server.Kill()
			retry()

			time.Sleep(between(random, 0, history.TTL/2))
			server.Restart()
			time.Sleep(history.TTL)
			late.BlackHole(false)
		},
	}
}

func addresses(servers []*redistest.Server) (list []string) {
	for _, s := range servers {
		list = append(list, s.Addr())
	}
	return list
}
