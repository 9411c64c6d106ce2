package redisconn_test

import (
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/redis/redisconn"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
)

// The connections of a bubble expose no socket, like those of TLS.
func TestClosedConnectionsWithoutASocketFailOnlyOneCommand(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const poolSize = 8
		link := bubble.NewStore(t, bubble.Single).NewLink()
		endpoint := redisconn.FromOptions(link.Options(), redisconn.DefaultTimeout, redis.NewClient)
		defer endpoint.Close()
		client := endpoint.NewClient(poolSize)

		link.Delay(time.Millisecond, time.Millisecond)
		var wg sync.WaitGroup
		for range poolSize {
			wg.Go(func() { assert.NoError(t, client.Ping(t.Context()).Err()) })
		}
		wg.Wait()
		require.EqualValues(t, poolSize, client.PoolStats().IdleConns)

		link.Cut()
		time.Sleep(time.Second)
		require.Error(t, client.Ping(t.Context()).Err())
		assert.NoError(t, client.Ping(t.Context()).Err())
	})
}

func TestDropAllKeepsNewConnectionsShortlyAfterADrop(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		endpoint := redisconn.FromOptions(link.Options(), redisconn.DefaultTimeout, redis.NewClient)
		defer endpoint.Close()
		require.NoError(t, endpoint.NewClient(1).Ping(t.Context()).Err())
		endpoint.DropAll()
		require.EqualValues(t, 1, endpoint.ClosedCount())

		require.NoError(t, endpoint.NewClient(1).Ping(t.Context()).Err())
		time.Sleep(99 * time.Millisecond)
		endpoint.DropAll()
		assert.EqualValues(t, 1, endpoint.ClosedCount())

		time.Sleep(time.Millisecond)
		endpoint.DropAll()
		assert.EqualValues(t, 2, endpoint.ClosedCount())
	})
}
