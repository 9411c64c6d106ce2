package redisconn

import (
	"context"
	"errors"
	"net"
	"strconv"

	"github.com/redis/go-redis/v9"
)

// slotMapHook makes a Cluster client load its map with CLUSTER SLOTS, instead of CLUSTER SHARDS.
//
// CLUSTER SHARDS still lists a failed master after its failover, so the Locker would neither restore that
// master's claims nor pass on its grace period. go-redis also takes the plain port from that reply if only
// the application's NewClient enables TLS.
type slotMapHook struct{}

// tryAnotherNode returns a net.Error. After any other error, go-redis sends CLUSTER SLOTS to the same node.
func tryAnotherNode(err error) error { return &net.OpError{Op: "CLUSTER SLOTS", Err: err} }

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
			return next(ctx, cmd)
		}

		slots := redis.NewClusterSlotsCmd(ctx, "cluster", "slots")
		err := next(ctx, slots)
		if err == nil && len(slots.Val()) == 0 { // For example, the node has left the Cluster.
			return tryAnotherNode(errors.New("the node has an empty slot map"))
		}
		if _, dialFailed := errors.AsType[DialError](err); dialFailed {
			return tryAnotherNode(err)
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
