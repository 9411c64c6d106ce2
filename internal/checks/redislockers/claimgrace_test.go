package redislockers_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2"
	"github.com/alicebob/miniredis/v2/server"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

func TestRetryWaitsForTheRestorationOnAnotherMaster(t *testing.T) {
	for _, f := range unrepeatable {
		for _, hasReadRecords := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s/hasReadRecords=%v", f, hasReadRecords), func(t *testing.T) {
				bubble.Test(t, func(t *testing.T) {
					c := newShardedStore(t)
					worker, workerLink := c.startService()
					other, _ := c.startService()
					id := c.findID(worker, f)
					require.Equal(t, ran, worker.attempt(f, id))
					if hasReadRecords {
						require.Equal(t, replayed, other.attempt(f, id))
					}

					workerLink.Refuse() // delays the restoration
					time.AfterFunc(3*time.Second, workerLink.Resume)
					c.restartVictim()

					assert.Equal(t, unknown, other.retry(f, id))
				})
			})
		}
	}
}

func TestNewOperationRunsAfterTheGracePeriodOfItsRecord(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := newShardedStore(t)
		s, _ := c.startService()
		id := c.findID(s, payment)

		c.restartVictim()
		restarted := time.Now()
		assert.Contains(t, s.attempt(payment, id), "unavailable")

		assert.Equal(t, ran, s.retry(payment, id))
		assert.InDelta(t, lock.DefaultTTL, time.Since(restarted), float64(time.Second))
	})
}

// No pod restores these claims, so a pause would protect nothing.
func TestRepeatableOperationIgnoresTheGracePeriodOfItsRecord(t *testing.T) {
	for _, f := range []feature{doubleClick, webhook, unkeyed, job} {
		t.Run(string(f), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				c := newShardedStore(t)
				s, _ := c.startService()
				var err error
				s.guards[doubleClick], err = preset.DoubleClick(s.locks, preset.DoubleClickConfig{User: user, Resource: keyfuncs.Path}, quiet)
				require.NoError(t, err)
				s.runner, err = once.New(s.locks, "repeatable", retention, once.WithRepeatable())
				require.NoError(t, err)
				id := c.findID(s, f)

				c.restartVictim()

				assert.Equal(t, ran, s.attempt(f, id))
				assert.Equal(t, replayed, s.attempt(f, id))
			})
		})
	}
}

// After a refused claim, the guard would run the handler without a record.
func TestGuardWithAFallbackIgnoresTheGracePeriodOfItsRecord(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := newShardedStore(t)
		s, _ := c.startService()
		recorder, err := replay.For(s.locks, retention)
		require.NoError(t, err)
		s.guards[keyed], err = middleware.NewGuard(s.locks, keyfuncs.Path, middleware.WithReplay(recorder), middleware.WithFallback(memlock.New()), quiet)
		require.NoError(t, err)
		id := c.findID(s, keyed)
		jobID := c.findID(s, job)

		c.restartVictim()

		assert.Equal(t, ran, s.attemptWith(keyed, id, func(ctx context.Context) error {
			_, _, err := once.Do(ctx, s.runner, jobID, func(context.Context) (string, error) { return "done", nil })
			assert.ErrorIs(t, err, lock.ErrUnavailable, "the handler's own job has no fallback")
			return nil
		}))
		assert.Equal(t, replayed, s.attempt(keyed, id))
	})
}

// A shardedStore is a Cluster for redsynclock, in which only the first master restarts.
type shardedStore struct {
	t      *testing.T
	store  *bubble.Store
	victim *miniredis.Miniredis
	links  []*bubble.Link
}

func newShardedStore(t *testing.T) *shardedStore {
	store := bubble.NewStore(t, bubble.Shards)
	return &shardedStore{t: t, store: store, victim: store.Servers[0]}
}

func (c *shardedStore) startService() (*service, *bubble.Link) {
	link := c.store.NewLink()
	c.links = append(c.links, link)
	s := startService(c.t, "redsynclock", link.Client())
	time.Sleep(time.Minute)
	return s, link
}

// findID returns an operation that has not succeeded yet. The victim gets its record, but not its lock.
func (c *shardedStore) findID(s *service, f feature) string {
	victimHas := func(part string) bool {
		return slices.ContainsFunc(c.victim.Keys(), func(key string) bool { return strings.Contains(key, part) })
	}

	for i := range 100 {
		id := strconv.Itoa(i)
		found := false
		c.victim.FlushAll()
		s.attemptWith(f, id, func(context.Context) error {
			found = victimHas(":replay:") && !victimHas(":mutex:")
			return errors.New("failed")
		})
		if found {
			return id
		}
	}
	require.FailNow(c.t, "no operation has only its record on the first master")
	return ""
}

// restartVictim restarts the first master without its data.
func (c *shardedStore) restartVictim() {
	started := time.Now()
	c.victim.FlushAll()
	c.victim.Server().SetPreHook(func(peer *server.Peer, command string, args ...string) (handled bool) {
		switch {
		case command == "CLUSTER":
			peer.WriteError("ERR ask another node") // miniredis would claim all slots
		case command == "INFO" && (len(args) == 0 || args[0] == "server"):
			peer.WriteBulk(fmt.Sprintf("# Server\r\nrun_id:restarted\r\nuptime_in_seconds:%d\r\n", time.Since(started)/time.Second))
		default:
			return false
		}
		return true
	})

	for _, link := range c.links {
		link.To(0).Cut()
	}
}
