//go:build full

package redislockers_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
)

// go-redis runs the hooks of a Cluster's nodes again for each redirect that it follows.
func TestRedirectWithAPrefixHookGrantsNoHeldKey(t *testing.T) {
	cluster := redistest.StartCluster(t)
	prefixOnce := replaceKeys(func(key any) any { return "shop:" + strings.TrimPrefix(text(key), "shop:") })

	for name, tt := range map[string]struct {
		kind     string
		rename   argsFunc
		failover bool // The rival's slot map then lacks the new master.
		want     error
	}{
		"redislock":                         {"redislock", prefixAll, false, lock.ErrBusy},
		"redsynclock":                       {"redsynclock", prefixAll, false, lock.ErrBusy},
		"redsynclock, after a failover":     {"redsynclock", prefixAll, true, lock.ErrUnavailable},
		"redsynclock, with a checking hook": {"redsynclock", prefixOnce, true, lock.ErrBusy},
	} {
		t.Run(name, func(t *testing.T) {
			addHook := addNodeHook(tt.rename)
			masters := cluster.Masters()
			tag := cluster.Key(masters[0], name)
			key := tag
			if tt.kind == "redsynclock" {
				key = "{" + tag + "}" // otherwise the prefix changes the slot
			}

			startPod(t, tt.kind, cluster.Client(addHook)).hold(t, key)
			var slotMap atomic.Pointer[redis.ClusterSlotsCmd] // A reload in the background must not update the map early.
			loadMap := func(from *redistest.Server) {
				//lint:ignore SA1019 ClusterOptions.ClusterSlots needs the reply of this command.
				slotMap.Store(from.Client().ClusterSlots(t.Context()))
			}
			loadMap(masters[0])
			rival := startPod(t, tt.kind, cluster.Client(addHook, func(o *redis.ClusterOptions) {
				o.ClusterSlots = func(context.Context) ([]redis.ClusterSlot, error) { return slotMap.Load().Result() }
			}))
			require.ErrorIs(t, rival.try(t.Context(), key), lock.ErrBusy)

			owner := masters[1]
			if tt.failover {
				cluster.Failover(masters[0])
				owner = cluster.AwaitOwner(tag, masters[0])
			} else {
				cluster.Migrate(tag, owner)
			}
			askNewOwner := func(o *redis.ClusterOptions) { o.Addrs = []string{owner.Addr()} } // a replica can have the old slot map
			newcomer := startPod(t, tt.kind, cluster.Client(addHook, askNewOwner))
			require.ErrorIs(t, newcomer.try(t.Context(), key), lock.ErrBusy) // loads the scripts
			assert.ErrorIs(t, rival.try(t.Context(), key), tt.want)

			loadMap(owner)
			followsTheSlot := func() bool { return errors.Is(rival.try(t.Context(), key), lock.ErrBusy) }
			assert.Eventually(t, followsTheSlot, 10*time.Second, 10*time.Millisecond)
		})
	}
}

// The slot map lacks the key's master, so go-redis follows the redirect. The ACL then refuses the repeated prefix.
func TestErrorReplyAboutARenamedKeyNamesTheHook(t *testing.T) {
	cluster := redistest.StartCluster(t)
	masters := cluster.Masters()
	key := "{" + cluster.Key(masters[0], "order") + "}"
	require.NoError(t, masters[0].Client().ACLSetUser(t.Context(), "default", "resetkeys", "~shop:reqlock:*").Err())

	oneMaster := []redis.ClusterSlot{{End: 16383, Nodes: []redis.ClusterNode{{Addr: masters[1].Addr()}}}}
	p := startPod(t, "redsynclock", cluster.Client(addNodeHook(prefixAll), func(o *redis.ClusterOptions) {
		o.ClusterSlots = func(context.Context) ([]redis.ClusterSlot, error) { return oneMaster, nil }
	}))
	assert.ErrorContains(t, p.try(t.Context(), key), "renames keys")
}

// A prefix with braces moves all keys to one slot, so the other masters redirect every command.
func TestNodeHookWithAHashTagKeepsItsKeys(t *testing.T) {
	cluster := redistest.StartCluster(t)
	holder := startPod(t, "redsynclock", cluster.Client(addNodeHook(replaceKeys(func(key any) any {
		name := "{shop}:" + text(key)
		return &name
	}))))
	client := cluster.Client(addNodeHook(replaceKeys(func(key any) any { return "{shop}:" + text(key) })))
	var mapLoads atomic.Int64
	client.OnNewNode(func(node *redis.Client) {
		node.AddHook(hook{before: func(_ context.Context, args []any) {
			if args[0] == "cluster" && args[1] == "shards" {
				mapLoads.Add(1)
			}
		}})
	})
	rival := startPod(t, "redsynclock", client)
	owner := cluster.Owner("shop")

	for _, master := range cluster.Masters() {
		key := "{" + cluster.Key(master, "order") + "}"
		holder.hold(t, key)
		assert.ErrorIs(t, rival.try(t.Context(), key), lock.ErrBusy)

		releasedName := "{shop}:reqlock:mutex:" + key
		if master != owner {
			releasedName = "{shop}:" + releasedName
		}
		assert.Equal(t, []string{releasedName}, owner.Keys("*mutex:"+key))
	}
	assert.EqualValues(t, 1, mapLoads.Load(), "these redirects do not mean that the slot map is outdated")
}

// If a token has no hash tag, as in a pod of the previous release, a prefix changes the slot of its interrupt marker.
// A repeated prefix is harmless there, because the holder follows the same redirects. Many markers exceed the
// client's limit of redirects.
func TestInterruptFollowsRedirectsWithAPrefixHook(t *testing.T) {
	cluster := redistest.StartCluster(t)
	holder := cluster.Client()
	other := startPod(t, "redsynclock", cluster.Client(addNodeHook(prefixAll)))

	for i := range 50 {
		key := fmt.Sprintf("{%d}", i)
		require.NoError(t, holder.Set(t.Context(), "shop:reqlock:mutex:"+key, rand.Text(), time.Minute).Err())
		if _, err := other.locks.Interrupt(t.Context(), key); err != nil {
			assert.ErrorContains(t, err, "MOVED")
		}
	}
}

func addNodeHook(rename argsFunc) func(*redis.ClusterOptions) {
	return func(o *redis.ClusterOptions) {
		o.NewClient = func(o *redis.Options) *redis.Client {
			node := redis.NewClient(o)
			node.AddHook(hook{before: rename})
			return node
		}
	}
}
