package node

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/redis/redisconn"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/redislock/internal/wire"
)

func TestCloseStopsTheTimerOfAWatch(t *testing.T) {
	client := redis.NewClient(&redis.Options{Addr: redistest.FreeAddr(t)})
	defer client.Close()
	lifetime, cancel := context.WithCancel(t.Context())
	env := &Env{Lifetime: lifetime, Timeouts: wire.NewTimeouts(time.Second), Endpoints: new(redisconn.Group)}
	srv := NewServer(env, "redis", redisconn.FromClient(client, time.Second), nil)
	srv.Watch(time.Now().Add(time.Hour))

	cancel()
	require.NoError(t, srv.Close())
	srv.Watch(time.Now().Add(time.Hour))

	if timer := srv.watcher.timer; timer != nil { // It is nil if a PING was running.
		assert.False(t, timer.Stop())
	}
}

func TestWatcherKeepsOnlyTheLatestServers(t *testing.T) {
	var w watcher
	for i := range 10 * maxSuccessors {
		require.True(t, w.addSuccessor(redisconn.Info(fmt.Sprint("run_id:", i))))
	}
	assert.Len(t, w.successors, maxSuccessors)
}
