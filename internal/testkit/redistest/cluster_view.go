package redistest

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/redis/go-redis/v9"
)

// A view is one node's state of the cluster, by node ID. Views differ while a change propagates.
type view map[string]node

// A node is one line of CLUSTER NODES.
type node struct {
	id        string
	self      bool   // whether the view comes from this node
	master    string // id of a replica's master
	epoch     int64  // configuration epoch; the higher one wins a disputed slot
	connected bool
	failed    bool     // whether a majority of the masters has agreed that the node is down
	slots     [][2]int // ranges of slots, as first and last slot
}

// owner returns the master of the slot, or the zero node if the slot has no master.
func (v view) owner(slot int) (owner node) {
	for _, n := range v {
		for _, r := range n.slots {
			if r[0] <= slot && slot <= r[1] && n.epoch >= owner.epoch {
				owner = n
			}
		}
	}
	return owner
}

// boundaries returns the slots at which the owner can change, in ascending order.
func (v view) boundaries() (boundaries []int) {
	for _, n := range v {
		for _, r := range n.slots {
			boundaries = append(boundaries, r[0], r[1]+1)
		}
	}
	slices.Sort(boundaries)
	return boundaries
}

// views returns the views of the nodes that respond.
func (c *Cluster) views() map[*Server]view {
	return askAll(c.servers, func(ctx context.Context, client *redis.Client) (view, error) {
		text, err := client.ClusterNodes(ctx).Result()
		if err != nil {
			return nil, err
		}
		return parseView(text)
	})
}

// now returns the current state of the cluster. It uses each node's report about itself, and the
// other nodes' reports about a node that does not respond.
func (c *Cluster) now() view {
	now := make(view)
	for _, v := range c.views() {
		for id, n := range v {
			if old := now[id]; n.self || !old.self && n.epoch >= old.epoch {
				now[id] = n
			}
		}
	}
	return now
}

// server returns the Server of a node, or nil for the zero node.
func (c *Cluster) server(n node) *Server {
	for s, id := range c.ids {
		if id == n.id {
			return s
		}
	}
	return nil
}

// parseView reads lines such as
//
//	07c3… 127.0.0.1:11003@21003 myself,master - 0 1426238317239 4 connected 0-99 103 [104->-e7d1…]
//
// The last field is a slot that is being migrated.
func parseView(text string) (view, error) {
	v := make(view)
	for line := range strings.Lines(text) {
		f := strings.Fields(line)
		if len(f) < 8 {
			return nil, fmt.Errorf("malformed line %q", line)
		}

		n := node{
			id:        f[0],
			self:      strings.HasPrefix(f[2], "myself"),
			connected: f[7] == "connected",
			failed:    slices.Contains(strings.Split(f[2], ","), "fail"),
		}
		if f[3] != "-" {
			n.master = f[3]
		}
		var err error
		if n.epoch, err = strconv.ParseInt(f[6], 10, 64); err != nil {
			return nil, fmt.Errorf("malformed line %q", line)
		}

		for _, r := range f[8:] {
			if strings.HasPrefix(r, "[") {
				continue
			}
			from, to, isRange := strings.Cut(r, "-")
			if !isRange {
				to = from
			}

			a, err := strconv.Atoi(from)
			b, err2 := strconv.Atoi(to)
			if err != nil || err2 != nil {
				return nil, fmt.Errorf("malformed line %q", line)
			}
			n.slots = append(n.slots, [2]int{a, b})
		}

		v[n.id] = n
	}
	return v, nil
}
