package redsynclock_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
)

func TestInterruptOutlastsLateRepliesAndSparesTheNextHolder(t *testing.T) {
	for _, c := range []struct {
		topology        bubble.Topology
		delay, duration time.Duration
	}{
		{bubble.Single, 1500 * time.Millisecond, 12 * time.Second},
		{bubble.Single, 1500 * time.Millisecond, 3 * time.Minute},
		{bubble.Single, 400 * time.Millisecond, 3 * time.Minute},
		{bubble.Quorum, 1500 * time.Millisecond, 12 * time.Second},
		{bubble.Quorum, 1500 * time.Millisecond, 3 * time.Minute},
	} {
		t.Run(fmt.Sprint(c.topology, " ", c.delay, " for ", c.duration), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				store := bubble.NewStore(t, c.topology)
				l, link := connect(t, store)
				peer, _ := connect(t, store)
				lease, err := l.Acquire(t.Context(), "key", lock.Options{})
				require.NoError(t, err)
				time.Sleep(lock.DefaultTTL / 2) // The first renewal loads its script.

				link.Delay(0, c.delay)
				held, err := peer.Interrupt(t.Context(), "key")
				require.NoError(t, err)
				require.True(t, held)
				time.Sleep(c.duration)

				link.Delay(0, 0)
				time.Sleep(lock.DefaultTTL / 2)
				require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrInterrupted)

				require.NoError(t, lease.Release(t.Context()))
				next := hold(t, l, "key")
				time.Sleep(longTTL)
				require.NoError(t, next.Context().Err())
			})
		})
	}
}

func TestInterruptBypassesAClientSideCache(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	l := open(t, dial(t, server.Addr()))
	caching := dialWith(t, &redis.Options{Addr: server.Addr(), ClientSideCacheConfig: new(redis.ClientSideCacheConfig)})[0]
	peer := open(t, []redis.UniversalClient{struct{ redis.UniversalClient }{caching}}) // Only a wrapper uses its own connections.

	const holders = 100
	for range holders {
		lease, err := l.Acquire(t.Context(), "key", lock.Options{})
		require.NoError(t, err)
		_, err = peer.Interrupt(t.Context(), "key")
		require.NoError(t, err)
		require.NoError(t, lease.Release(t.Context()))
	}
	require.Len(t, server.Keys("*:reqlock-interrupt"), holders, "one marker for each holder")
}
