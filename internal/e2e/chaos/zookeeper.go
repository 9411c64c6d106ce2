package main

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
)

func startZooKeeper(t testing.TB, _ setup) backend {
	const tickTime = 500 * time.Millisecond
	ensemble := zktest.StartEnsemble(t)
	restart := func(random *rand.Rand, servers ...*zktest.Server) {
		for _, server := range servers {
			server.Kill()
		}
		persist(random)
		for _, server := range servers {
			server.Restart()
		}
		for _, server := range ensemble {
			server.AwaitServing()
		}
	}
	b, records := startSideRedis(t)
	b.servers, b.config.ZooKeeper = append(b.servers, ensemble.Addrs()...), ensemble.Addrs()
	b.recovery = history.SessionTimeout + 2*tickTime
	b.faults = append(b.faults, []fault{
		pauseFault("pause a server", ensemble),
		{name: "kill the leader", inject: func(random *rand.Rand) { restart(random, ensemble.Leader()) }},
		{name: "kill a majority", inject: func(random *rand.Rand) { restart(random, ensemble.Except(pick(random, ensemble))...) }},
	}...)
	b.loadFaults = func(l *load) []fault { return []fault{crashRecordsFault(records, l)} }
	return b
}
