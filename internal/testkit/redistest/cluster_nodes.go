package redistest

import (
	"context"
	"fmt"
	"slices"
	"strconv"
)

// StartNode starts a node with the cluster's configuration. It has no slots, and belongs to no cluster
// until [Cluster.Add].
func (c *Cluster) StartNode() *Server {
	c.t.Helper()
	return start(c.t, 1, standalone, c.config)[0]
}

// Add makes a new or removed node a master without slots, and returns when all nodes list it. All nodes
// must be up.
func (c *Cluster) Add(s *Server) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()

	// The node needs a new ID, because the other nodes ban a forgotten one for a minute.
	c.must("reset a node", s.client.ClusterResetHard(ctx).Err())
	id, err := s.client.ClusterMyID(ctx).Result()
	c.must("read a node's ID", err)
	for _, other := range c.servers {
		c.must("introduce a node", s.client.ClusterMeet(ctx, "127.0.0.1", strconv.Itoa(other.port)).Err())
	}

	c.ids[s] = id
	c.servers = append(c.servers, s)
	c.awaitViews("a node to join", func(v view) bool { return v[id].connected && len(v) == len(c.servers) })
	c.AwaitHealthy()
}

// AddReplica adds a new or removed node as a replica, and returns when it has the master's data.
func (c *Cluster) AddReplica(s, master *Server) {
	c.t.Helper()
	c.Add(s)

	ctx, cancel := context.WithTimeout(context.Background(), failoverTimeout)
	defer cancel()
	c.must("make a node a replica", s.client.ClusterReplicate(ctx, c.ids[master]).Err())
	c.awaitViews("a node to become a replica", func(v view) bool { return v[c.ids[s]].master == c.ids[master] })
	eventually(c.t, "a replica to synchronize", func() error { return inSync(ctx, master, s) })
}

// Remove removes a node without slots, as "redis-cli --cluster del-node" does. The other nodes must be
// up. The removed node keeps running, and replies with an empty slot map.
func (c *Cluster) Remove(s *Server) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()

	id := c.ids[s]
	delete(c.ids, s)
	c.servers = slices.DeleteFunc(slices.Clone(c.servers), func(other *Server) bool { return other == s })
	for _, other := range c.servers {
		c.must("forget a node", other.client.ClusterForget(ctx, id).Err())
	}
	c.must("reset a node", s.client.ClusterResetSoft(ctx).Err())
}

// AwaitFlagged waits until all other nodes flag s as failed. They keep that flag on a master without a
// replica for twice the node timeout, even if the master returns sooner.
func (c *Cluster) AwaitFlagged(s *Server) {
	c.t.Helper()
	c.awaitViews("a node to be flagged as failed", func(v view) bool { return v[c.ids[s]].failed })
}

// AwaitHealthy waits until every node serves commands, and flags no node as failed.
func (c *Cluster) AwaitHealthy() {
	c.t.Helper()
	for _, s := range c.servers {
		c.awaitViews("a node to lose its flag", func(v view) bool { return !v[c.ids[s]].failed })
		eventually(c.t, "a node to serve commands", func() error { return s.checkClusterState(context.Background()) })
	}
}

// awaitViews waits until accept accepts the view of each node that responds.
func (c *Cluster) awaitViews(what string, accept func(view) bool) {
	c.t.Helper()
	eventually(c.t, what, func() error {
		for s, v := range c.views() {
			if !accept(v) {
				return fmt.Errorf("%s lists %v", s.Addr(), v)
			}
		}
		return nil
	})
}

func (c *Cluster) must(what string, err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatalf("redistest: %s: %v", what, err)
	}
}
