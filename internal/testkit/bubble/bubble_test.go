//go:build full && !premerge

package bubble_test

import (
	"context"
	"io"
	"net/http"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

type locker interface {
	lock.Locker
	io.Closer
}

func ignore(context.Context, lock.Event) {}

func openRedislock(topology bubble.Topology, link *bubble.Link) (locker, error) {
	if topology == bubble.Quorum {
		return redislock.NewQuorum(link.Clients(), redislock.WithObserver(ignore))
	}
	return redislock.New(link.Client(), redislock.WithObserver(ignore))
}

func openRedsynclock(topology bubble.Topology, link *bubble.Link) (locker, error) {
	if topology == bubble.Quorum {
		return redsynclock.NewQuorum(link.Clients(), redsynclock.WithObserver(ignore))
	}
	return redsynclock.New(link.Client(), redsynclock.WithObserver(ignore))
}

func TestLockersRenewAndLoseALeaseOnTheFakeClock(t *testing.T) {
	const ttl = 30 * time.Second
	opens := map[string]func(bubble.Topology, *bubble.Link) (locker, error){"redislock": openRedislock, "redsynclock": openRedsynclock}

	for name, open := range opens {
		for _, topology := range bubble.Topologies {
			t.Run(name+"/"+string(topology), func(t *testing.T) {
				bubble.Test(t, func(t *testing.T) {
					store := bubble.NewStore(t, topology)
					link := store.NewLink()
					holder, err := open(topology, link)
					require.NoError(t, err)
					defer holder.Close()
					rival, err := open(topology, store.NewLink())
					require.NoError(t, err)
					defer rival.Close()

					lease, err := holder.Acquire(t.Context(), "key", lock.Options{TTL: ttl, Work: "subscribes"})
					require.NoError(t, err)
					_, err = rival.Acquire(t.Context(), "key", lock.Options{TTL: ttl, Wait: 2 * ttl})
					require.ErrorIs(t, err, lock.ErrBusy)
					require.NoError(t, lease.Context().Err())

					link.Silence()
					next, err := rival.Acquire(t.Context(), "key", lock.Options{TTL: ttl, Wait: 2 * ttl})
					require.NoError(t, err)
					assert.ErrorIs(t, context.Cause(lease.Context()), lock.ErrLost)
					assert.NoError(t, next.Release(t.Context()))
				})
			})
		}
	}
}

func TestLinkInjectsFaults(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		link := store.NewLink()
		o := link.Options()
		o.MaxRetries, o.DialerRetries = -1, 1
		client := redis.NewClient(o)
		defer client.Close()
		set := func(key string) error { return client.Set(t.Context(), key, "", 0).Err() }
		require.NoError(t, set("connected"))

		link.Delay(time.Second, 2*time.Second)
		start := time.Now()
		require.NoError(t, set("delayed"))
		assert.Equal(t, 3*time.Second, time.Since(start))
		link.Delay(0, 0)

		link.HoldReplies()
		assert.Error(t, set("without a reply"))
		assert.True(t, store.Servers[0].Exists("without a reply"))
		link.Resume()
		require.NoError(t, set("connected"))

		link.SilenceOpen()
		assert.Error(t, set("late"))
		assert.NoError(t, set("on a new connection"))
		assert.False(t, store.Servers[0].Exists("late"))
		link.Resume()
		synctest.Wait()
		assert.True(t, store.Servers[0].Exists("late"))

		link.Cut()
		assert.ErrorIs(t, set("cut"), syscall.ECONNRESET)
		link.Refuse()
		assert.ErrorIs(t, set("refused"), syscall.ECONNREFUSED)
	})
}

func TestShardOfAgreesWithTheClient(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Shards)
		client := store.NewLink().Client()
		for want, key := range []string{"b", "c", "a"} {
			require.NoError(t, client.Set(t.Context(), key, "", 0).Err())
			assert.Equal(t, want, store.ShardOf(key))
			assert.Equal(t, []string{key}, store.Servers[want].Keys())
		}
	})
}

func TestServeCancelsTheHandlerWhenItsClientLeaves(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cancelled := make(chan time.Time)
		client, _ := bubble.Serve(t, &http.Server{Handler: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			<-r.Context().Done()
			cancelled <- time.Now()
		})})
		client.Timeout = time.Second

		start := time.Now()
		_, err := client.Get("http://pod/")
		assert.Error(t, err)
		assert.Equal(t, time.Second, (<-cancelled).Sub(start))
	})
}
