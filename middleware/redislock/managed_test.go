package redislock_test

import (
	"context"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/stores/slotpool"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/slots"
)

// lua54 adds two rules of Lua 5.4: math.min and math.max do not convert strings, and the format %d
// refuses a fraction.
const lua54 = `local math = setmetatable({
		min = function(a, b) return b < a and b or a end,
		max = function(a, b, c) a = a < b and b or a return c and a < c and c or a end,
	}, {__index = math})
	local string = setmetatable({format = function(format, ...)
		local i = 0
		for verb in string.gmatch(format, '%%[%d.]*(%a)') do
			i = i + 1
			assert(verb ~= 'd' or select(i, ...) % 1 == 0, 'number has no integer representation')
		end
		return string.format(format, ...)
	end}, {__index = string}) `

// openManaged returns a Locker whose commands pass through m to the server of o.
func openManaged(t *testing.T, m redistest.Managed, o *redis.Options, opts ...redislock.Option) *redislock.Locker {
	client := m.Client(o)
	defer client.Close()
	locks, err := redislock.New(client, opts...)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, locks.Close()) })
	return locks
}

func TestWaitersPollUnlessScriptsAreKnownToPublish(t *testing.T) {
	for name, tt := range map[string]struct {
		server  redistest.Managed
		warning string // pattern, or "" for no warning
	}{
		"the check is refused": {redistest.Serverless, "without any input keys.*asks every 5 to 500 ms"},
		"PUBLISH is refused":   {redistest.Managed{Prelude: redistest.RefusePublish}, "same slot.*asks every 5 to 500 ms"},
		"the check times out":  {redistest.Managed{Prelude: redistest.RefusePublish, DropsScriptsWithoutKeys: true}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				var seen guardtest.Events
				store := bubble.NewStore(t, bubble.Single)
				holder := openManaged(t, tt.server, store.NewLink().Options())
				waiter := openManaged(t, tt.server, store.NewLink().Options(), redislock.WithObserver(seen.Observe))

				for range 4 {
					held, err := holder.Acquire(t.Context(), "key", lock.Options{})
					require.NoError(t, err)
					const hold = 1100 * time.Millisecond
					time.AfterFunc(hold, func() { assert.NoError(t, held.Release(t.Context())) })

					start := time.Now()
					next, err := waiter.Acquire(t.Context(), "key", lock.Options{Wait: time.Minute})
					require.NoError(t, err)
					assert.LessOrEqual(t, time.Since(start)-hold, 500*time.Millisecond, "duration of the hand-off")
					require.NoError(t, next.Release(t.Context()))
					time.Sleep(10 * time.Second) // The inbox repeats a refused check after 15 seconds.
				}

				if tt.warning == "" {
					require.Empty(t, guardtest.Of[lock.Degraded](&seen))
				} else if warnings := guardtest.Of[lock.Degraded](&seen); assert.Len(t, warnings, 1) {
					assert.Regexp(t, tt.warning, warnings[0].Err)
				}
			})
		})
	}
}

func TestProcessesShareAPoolUnderTheRulesOfLua54(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)

	// The first process has the longer TTL, so its expiry decides the lifetime of the pool.
	for _, ttl := range []time.Duration{time.Minute, lock.DefaultTTL} {
		o := &redis.Options{Addr: server.Addr()}
		handle, err := slots.New(openManaged(t, redistest.Managed{Prelude: lua54}, o), slots.Config{Name: "model", Size: 2})
		require.NoError(t, err)
		pool, wait := slotpool.Open(handle)
		slot, err := pool.Acquire(t.Context(), slotpool.Request{Tenant: "tenant", Wait: wait, TTL: ttl, Lost: func(error) {}})
		require.NoError(t, err)
		defer slot.Release()
	}
}

func TestSubscriptionStaysIfScriptsCannotPublish(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		link := store.NewLink()
		locks := openManaged(t, redistest.Serverless, link.Options(), redislock.WithObserver(new(guardtest.Events).Observe))

		_, err := locks.Acquire(t.Context(), "key", lock.Options{Work: "work"})
		require.NoError(t, err)
		time.Sleep(time.Minute)
		require.Len(t, store.Servers[0].PubSubChannels(""), 1)

		link.Cut()
		time.Sleep(time.Second)
		require.Len(t, store.Servers[0].PubSubChannels(""), 1, "after a reconnect")
	})
}

func TestInterruptIsImmediateIfScriptsCannotPublish(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store, quiet := bubble.NewStore(t, bubble.Single), redislock.WithObserver(new(guardtest.Events).Observe)
		holder := openManaged(t, redistest.Serverless, store.NewLink().Options(), quiet)
		peer := openManaged(t, redistest.Serverless, store.NewLink().Options(), quiet)
		lease, err := holder.Acquire(t.Context(), "key", lock.Options{Work: "work"})
		require.NoError(t, err)

		held, err := peer.Interrupt(t.Context(), "key")
		require.NoError(t, err)
		require.True(t, held)
		time.Sleep(100 * time.Millisecond)
		require.ErrorIs(t, context.Cause(lease.Context()), lock.ErrInterrupted)
	})
}
