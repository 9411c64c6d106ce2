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
