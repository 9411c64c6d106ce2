//go:build unix

package redisconn_test

import (
	"context"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/redis/redisconn"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
)

func TestAbandonedDialsFailNoCommandAfterTheOutage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const poolSize = 8
		link := bubble.NewStore(t, bubble.Single).NewLink()
		endpoint := redisconn.FromOptions(link.Options(), redisconn.DefaultTimeout, redis.NewClient)
		defer endpoint.Close()
		client := endpoint.NewClient(poolSize)

		link.Silence()
		for range poolSize {
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			require.Error(t, client.Ping(ctx).Err())
			cancel()
		}
		time.Sleep(time.Minute) // The dials fail in the background.

		link.Resume()
		require.NoError(t, client.Ping(t.Context()).Err())
	})
}
