package slots_test

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	miniserver "github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/stores/slotpool"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware/slots"
)

// startFleet opens the pool on n pods, and queues one request on each.
func startFleet(t *testing.T, client redis.UniversalClient, n int) (waiters []<-chan result) {
	for i := range n {
		p := newPool(t, openRedis(t, client), slots.Config{Size: 1})
		waiters = append(waiters, start(t.Context(), p, "b"))
		awaitStored(t, client, "q", int64(i+1))
		time.Sleep(time.Millisecond)
	}
	return waiters
}

func TestMostPollsOfAFleetDoNotReadAllSessions(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		client := store.NewLink().Client()
		holder := acquire(t, newPool(t, openRedis(t, client), slots.Config{Size: 1}), "a")
		waiters := startFleet(t, client, 12)

		var sweeps atomic.Int64
		store.Servers[0].Server().SetPreHook(func(_ *miniserver.Peer, command string, args ...string) (handled bool) {
			if command == "ZRANGE" && args[1] == "(s " {
				sweeps.Add(1)
			}
			return false
		})
		time.Sleep(time.Second)
		assert.InDelta(t, 20, sweeps.Load(), 2, "of 240 polls")

		holder.Release()
		for _, waiter := range waiters {
			granted(t, waiter).Release()
		}
	})
}

func TestPollsOfAFleetFreeTheSlotOfADeadPodWithinTheTTL(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const ttl = 2 * time.Second
		store := bubble.NewStore(t, bubble.Single)
		link := store.NewLink()
		dead, _ := slotpool.Open(newPool(t, openRedis(t, link.Client()), slots.Config{Size: 1}))
		_, err := dead.Acquire(t.Context(), slotpool.Request{Tenant: "a", Wait: time.Minute, TTL: ttl, Lost: func(error) {}})
		require.NoError(t, err)
		link.Silence()
		died := time.Now()

		granted(t, startFleet(t, store.NewLink().Client(), 12)[0])
		assert.LessOrEqual(t, time.Since(died), ttl)
	})
}

// In users' tests, the keys of miniredis usually do not age.
func TestPollsOfAFleetSweepOnMiniredis(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		store.Servers[0].ClockTTL(false)
		client := store.NewLink().Client()
		const deadHolder = "h DEAD 0000000000000001 a"
		require.NoError(t, client.ZAdd(t.Context(), poolKey, redis.Z{Member: deadHolder}).Err())
		waiters := startFleet(t, client, 12)
		awaitStored(t, client, "n", 1)

		const expiredSession = "s DEAD 1 0 1 1 0000000000000001 0000000000000002 1"
		require.NoError(t, client.ZAdd(t.Context(), poolKey, redis.Z{Member: expiredSession}).Err())
		granted(t, waiters[0])
	})
}

func TestPollsOfAFleetSweepAfterTheClockWasSetBack(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		client := store.NewLink().Client()
		acquire(t, newPool(t, openRedis(t, client), slots.Config{Size: 1}), "a")
		startFleet(t, client, 12)
		awaitStored(t, client, "n", 1)

		past := time.Now().Add(-time.Hour)
		store.Servers[0].SetTime(past)
		time.Sleep(100 * time.Millisecond)

		nextSweep := fmt.Sprintf("n %016d 1", past.Add(50*time.Millisecond).UnixMicro()) // pins the stored format
		assert.Contains(t, client.ZRange(t.Context(), poolKey, 0, -1).Val(), nextSweep)
		awaitStored(t, client, "n", 1)
	})
}
