package main

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/zklock"
)

type inspectable interface {
	lock.Locker
	lock.Inspector
}

// closing checks the result of a constructor, and closes the value when the test ends.
func closing[T io.Closer](c T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		require.NoError(t, err)
		t.Cleanup(func() { assert.NoError(t, c.Close()) })
		return c
	}
}

func TestRetryWaitsForTheKeyOnlyIfTheFirstAttemptHasLostIt(t *testing.T) {
	pool := pgtest.Pool(t, pgtest.Database(t))
	require.NoError(t, pglock.Migrate(t.Context(), pool))
	store := closing(pglock.NewStore(pool))(t)
	var clients []redis.UniversalClient
	for range 3 {
		clients = append(clients, closing(redis.NewClient(&redis.Options{Addr: redistest.Start(t).Addr()}), nil)(t))
	}
	redisOptions := []redislock.Option{redislock.WithRestartGrace(0)}
	memory := memlock.New()
	zookeeper := sync.OnceValue(func() string { return zktest.Start(t).Addr() })

	// If a Locker cannot report its holder's fence, the first attempt counts as alive for one TTL.
	const shortTTL, longTTL = 3 * time.Second, time.Hour
	for name, c := range map[string]struct {
		ttl  time.Duration
		open func() inspectable
	}{
		"memlock":          {longTTL, func() inspectable { return memory }},
		"pglock":           {longTTL, func() inspectable { return closing(pglock.New(pool))(t) }},
		"redislock":        {longTTL, func() inspectable { return closing(redislock.New(clients[0], redisOptions...))(t) }},
		"redislock quorum": {longTTL, func() inspectable { return closing(redislock.NewQuorum(clients, redisOptions...))(t) }},
		"redsynclock":      {longTTL, func() inspectable { return closing(redsynclock.New(clients[0]))(t) }},
		"zklock": {longTTL, func() inspectable {
			return closing(zklock.New([]string{zookeeper()}, zklock.WithTimeout(testkit.LongTimeout)))(t)
		}},
		"redsynclock quorum": {shortTTL, func() inspectable { return closing(redsynclock.NewQuorum(clients))(t) }},
		"wrapped Locker":     {shortTTL, func() inspectable { return struct{ inspectable }{memory} }},
	} {
		first, second := c.open(), c.open()
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			send := func(locks lock.Locker, handler http.HandlerFunc) *httptest.ResponseRecorder {
				guard := httplock.New(locks, keyfuncs.Const(t.Name()+"."), middleware.WithTTL(c.ttl), middleware.WithWait(testkit.LongTimeout),
					middleware.WithReplay(replay.NewWithStore(store, time.Hour, replay.WithRepeatable())))
				w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/pay", nil)
				r.Header.Set("Idempotency-Key", "a")
				guard(handler).ServeHTTP(w, r)
				return w
			}

			// The first attempt runs on this goroutine. After ForceRelease, it resembles a dead pod.
			send(first, func(http.ResponseWriter, *http.Request) {
				start := time.Now()
				require.Contains(t, send(second, guardtest.Nothing).Body.String(), "in_progress")
				require.Less(t, time.Since(start), testkit.LongTimeout, "the retry has waited for a live attempt")

				held, err := second.Inspect(t.Context(), lock.Query{Prefix: t.Name() + "."})
				require.NoError(t, err)
				require.Len(t, held.Keys, 1)
				_, err = second.ForceRelease(t.Context(), held.Keys[0].ID)
				require.NoError(t, err)
				other, err := second.Acquire(t.Context(), t.Name()+".", lock.Options{Wait: testkit.LongTimeout})
				require.NoError(t, err)

				if c.ttl == shortTTL {
					time.Sleep(shortTTL)
				}
				time.AfterFunc(300*time.Millisecond, func() { _ = other.Release(context.Background()) })
				retry := send(second, guardtest.Nothing)
				require.Equal(t, http.StatusOK, retry.Code, retry.Body)
			})
		})
	}
}
