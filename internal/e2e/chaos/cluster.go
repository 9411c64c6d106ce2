package main

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// A cluster injects the faults of a Redis Cluster. Its nodes have no appendonly.
type cluster struct {
	*redistest.Cluster
	t      testing.TB
	config history.PodConfig
	spare  *redistest.Server // node that belongs to the Cluster only during addNode
	shards history.Shards    // effect of the current fault
}

func startCluster(t testing.TB, s setup) backend {
	// Without the second setting, Redis would itself give a replica to a master that has none.
	nodes := redistest.StartCluster(t, "cluster-require-full-coverage no", "cluster-allow-replica-migration no")
	config := history.PodConfig{Backend: s.backend, Locker: s.locker, Redis: nodes.Addrs()}
	c := &cluster{Cluster: nodes, t: t, config: config, spare: nodes.StartNode()}

	return backend{
		config: config, servers: append(c.Addrs(), c.spare.Addr()), shards: &c.shards,
		recovery: 2 * history.TTL, // a dead pod can be granted the lock until its queue position expires
		faults: []fault{
			fillFault(t, func(random *rand.Rand) *redistest.Server {
				_, master := c.pickShard(random)
				return master
			}),
			{name: "kill a master that returns", mayLose: allData, inject: c.killMaster},
			{name: "planned failover", inject: c.failOver}, // the master waits for its replica
			{name: "migrate a slot", inject: c.migrateSlot},
			{name: "add a node", inject: c.addNode},
			{name: "remove nodes that keep running", inject: c.removeNodes},
			{name: "hang a master without a replica", inject: c.hangLoneMaster},
		},
		loadFaults: func(l *load) []fault {
			// The grace periods protect the locks and the pools, and the pods restore their claims.
			return []fault{{name: "crash a master without a replica", mayLose: history.Results | history.Budgets, inject: func(random *rand.Rand) {
				c.crashLoneMaster(random, l)
			}}}
		},
	}
}

// lockName returns a name that has the slot of the key's lock.
func (c *cluster) lockName(key string) string {
	if c.config.Locker == history.Redsynclock {
		return "reqlock:mutex:" + key
	}
	return key
}

// names returns names that have the slots of the key's lock and of its records.
func (c *cluster) names(key string) []string { return []string{c.lockName(key), key} }

// needsAnyMaster reports whether the key does not decide which masters a workload needs. redsynclock
// names the marker of an interrupt after the holder's random token.
func (c *cluster) needsAnyMaster(w workload) bool {
	return c.config.Locker == history.Redsynclock && w.route == history.Interrupt
}

// pickShard returns a name in a slot that the workloads use, and the master of that slot. It records
// which keys do not need that master.
func (c *cluster) pickShard(random *rand.Rand) (name string, master *redistest.Server) {
	name = pick(random, c.names(pick(random, workloads).key))
	master = c.Owner(name)

	onMaster := func(name string) bool { return c.Owner(name) == master }
	for _, w := range workloads {
		if !c.needsAnyMaster(w) && !slices.ContainsFunc(c.names(w.key), onMaster) {
			c.shards.Spared = append(c.shards.Spared, w.key)
		}
	}
	return name, master
}

func (c *cluster) killMaster(random *rand.Rand) {
	name, old := c.pickShard(random)
	old.Kill()
	c.AwaitOwner(name, old)
	old.Restart()
	awaitReplica(c.t, old)
	time.Sleep(history.TTL) // the pods notice the restart
}

func (c *cluster) failOver(random *rand.Rand) {
	name, old := c.pickShard(random)
	c.Failover(old)
	c.AwaitOwner(name, old)
	awaitReplica(c.t, old)
}

func (c *cluster) migrateSlot(random *rand.Rand) {
	name, old := c.pickShard(random)
	others := slices.DeleteFunc(c.Masters(), func(s *redistest.Server) bool { return s == old })
	finish := c.BeginMigration(name, pick(random, others))
	persist(random)
	finish()
	c.AwaitOwner(name, old)
}

// addNode gives a slot to a master that the pods have not seen in the Cluster, and takes it back.
func (c *cluster) addNode(random *rand.Rand) {
	name, old := c.pickShard(random)
	c.Add(c.spare)
	c.Migrate(name, c.spare)
	c.AwaitOwner(name, old)
	persist(random)

	c.Migrate(name, old)
	c.AwaitOwner(name, c.spare)
	c.Remove(c.spare)
}

// removeNodes removes all replicas, so that a pod probably asks one of them for the slot map. The
// migration makes each pod reload that map.
func (c *cluster) removeNodes(random *rand.Rand) {
	for _, master := range c.Masters() {
		restore := c.removeReplica(master)
		defer restore()
	}
	c.migrateSlot(random)
	persist(random)
}

// removeReplica returns a function that gives the master its replica again.
func (c *cluster) removeReplica(master *redistest.Server) (restore func()) {
	replica := c.Replica(master)
	c.Remove(replica)
	return func() { c.AddReplica(replica, master) }
}

func (c *cluster) hangLoneMaster(random *rand.Rand) {
	_, master := c.pickShard(random)
	restore := c.removeReplica(master)
	defer restore()

	master.Pause()
	c.AwaitFlagged(master)
	persist(random)
	master.Resume()
	c.AwaitHealthy()
}

// crashLoneMaster restarts a master without its data, while the other nodes still flag it as failed.
func (c *cluster) crashLoneMaster(random *rand.Rand, l *load) {
	_, master := c.pickShard(random)
	restore := c.removeReplica(master)
	defer restore()
	for _, w := range workloads {
		if c.Owner(c.lockName(w.key)) == master {
			c.shards.Paused = append(c.shards.Paused, w.key)
		}
	}

	l.startPayments(random)
	master.Kill()
	c.AwaitFlagged(master)
	time.Sleep(between(random, 0, history.TTL/2))

	restarted := history.Now()
	master.Restart()
	c.shards.Grace = history.Span{From: restarted, To: restarted + c.config.Grace() - uptimeRounding}
	time.Sleep(c.config.Grace())
	c.AwaitHealthy()
}
