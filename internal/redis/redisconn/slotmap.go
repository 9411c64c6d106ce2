package redisconn

import (
	"context"
	"errors"
	"net"
	"strconv"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/base"
)

// slotMapHook makes a Cluster client load its map with CLUSTER SLOTS, instead of CLUSTER SHARDS.
//
// CLUSTER SHARDS still lists a failed master after its failover, so the Locker would neither restore that
// master's claims nor pass on its grace period. go-redis also takes the plain port from that reply if only
// the application's NewClient enables TLS.
type slotMapHook struct{}

// errNoSlots makes go-redis ask another node. It would otherwise adopt the empty map of a node that
// has left the Cluster, and find no master for any key.
var errNoSlots = errors.New("the node knows no slots")

func (slotMapHook) DialHook(next redis.DialHook) redis.DialHook { return next }

func (slotMapHook) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return next
}

// ProcessHook translates the command. If it only refused, go-redis would send CLUSTER SLOTS itself, but
// would report the refusal instead of that command's error.
func (slotMapHook) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		shards, ok := cmd.(*redis.ClusterShardsCmd)
		if !ok {
			err := next(ctx, cmd)
			if slots, ok := cmd.(*redis.ClusterSlotsCmd); ok && err == nil && len(slots.Val()) == 0 {
				return errNoSlots
			}
			return err
		}

		slots := redis.NewClusterSlotsCmd(ctx, "cluster", "slots")
		err := next(ctx, slots)
		if base.Is[DialError](err) { // Unless it gets a net.Error, go-redis dials the same node again.
			return &net.OpError{Op: "CLUSTER SLOTS", Err: err}
		}
		if err != nil {
			return err
		}
		shards.SetVal(asShards(slots.Val()))
		return nil
	}
}

// asShards returns one shard for each range of slots.
func asShards(ranges []redis.ClusterSlot) []redis.ClusterShard {
	shards := make([]redis.ClusterShard, len(ranges))
	for i, r := range ranges {
		shards[i].Slots = []redis.SlotRange{{Start: int64(r.Start), End: int64(r.End)}}

		role := "master" // Each range lists its master first.
		for _, node := range r.Nodes {
			host, portText, _ := net.SplitHostPort(node.Addr) // go-redis has joined this address.
			port, _ := strconv.ParseInt(portText, 10, 64)
			shards[i].Nodes = append(shards[i].Nodes, redis.Node{ID: node.ID, Endpoint: host, Port: port, Role: role, Health: "online"})
			role = "replica"
		}
	}
	return shards
}
