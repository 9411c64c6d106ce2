//go:build full

package join_test

import (
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// Processes share responses with Cluster and Sentinel, but not with a quorum.
func TestPodsByTopology(t *testing.T) {
	t.Parallel()

	tests := []struct {
		name   string
		start  func(t *testing.T) (open func() (*redislock.Locker, error))
		follow bool
	}{
		{"Cluster", func(t *testing.T) func() (*redislock.Locker, error) {
			cluster := redistest.StartCluster(t)
			return func() (*redislock.Locker, error) { return redislock.New(cluster.Client()) }
		}, true},
		{"Sentinel", func(t *testing.T) func() (*redislock.Locker, error) {
			sentinel := redistest.StartSentinel(t)
			return func() (*redislock.Locker, error) { return redislock.New(sentinel.Client()) }
		}, true},
		{"quorum", func(t *testing.T) func() (*redislock.Locker, error) {
			var clients []redis.UniversalClient
			for _, s := range redistest.StartMasters(t, 3) {
				clients = append(clients, s.Client())
			}
			return func() (*redislock.Locker, error) { return redislock.NewQuorum(clients) }
		}, false},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			open := tt.start(t)
			var all pods
			for range 2 {
				locks, err := open()
				require.NoError(t, err)
				t.Cleanup(func() { _ = locks.Close() })
				all = append(all, serve(t, setup{locker: locks}))
			}

			leader, c := all[0].lead(all[0].get("leader"))
			other := all[1].send(all[1].get("other"))
			if !tt.follow {
				all[1].awaitWaiters(1)
				c.write("one")
				c.end()
				_, c = all.next()
				c.write("another")
				c.end()
				assert.Equal(t, []string{"one", "another"}, readAll([]*visitor{leader, other}))
				return
			}

			all[0].awaitViewers(2)
			c.write("a")
			other.reads("a")

			leader.disconnect()
			c.write("b")
			other.reads("b")

			c.end()
			assert.Empty(t, other.whole())
			assert.Equal(t, "joined", other.role())
		})
	}
}
