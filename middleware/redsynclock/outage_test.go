package redsynclock_test

import (
	"context"
	"errors"
	"net/http"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// refuse makes the first server reply to a command with an error, until the test calls the result.
func refuse(store *bubble.Store, command, message string) (accept func()) {
	srv := store.Servers[0].Server()
	srv.SetPreHook(func(peer *server.Peer, name string, _ ...string) bool {
		if name == command {
			peer.WriteError(message)
		}
		return name == command
	})
	return func() { srv.SetPreHook(nil) }
}

func TestOutageIs503WithinASecond(t *testing.T) {
	for name, begin := range map[string]func(*bubble.Store, *bubble.Link) (end func()){
		"killed": func(_ *bubble.Store, link *bubble.Link) func() {
			link.Refuse()
			link.Cut()
			return link.Resume
		},
		"paused": func(_ *bubble.Store, link *bubble.Link) func() {
			link.Silence()
			return link.Resume
		},
		"out of memory": func(store *bubble.Store, _ *bubble.Link) func() { return refuse(store, "SET", "OOM") },
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				store := bubble.NewStore(t, bubble.Single)
				var events guardtest.Events
				l, link := connect(t, store, redsynclock.WithObserver(events.Observe))
				pod := httplock.New(l, keyfuncs.Query("key"), middleware.WithMaxQueue(2))(http.NotFoundHandler())

				link.Delay(time.Millisecond, time.Millisecond)
				end, start := begin(store, link), time.Now()
				// Half of the requests overfill the queue of one key. The others have distinct keys. They arrive
				// during the first attempt, because only a write shows that a server is out of memory.
				concurrently(10, func(i int) {
					time.Sleep(time.Duration(i) * time.Microsecond)
					assert.Equal(t, http.StatusServiceUnavailable, post(pod, "/?key="+strconv.Itoa(i%2*i)).Code)
				})
				assert.Less(t, time.Since(start), time.Second)

				end()
				time.Sleep(2 * time.Second)
				assert.Equal(t, http.StatusNotFound, post(pod, "/?key=0").Code)
				assert.Len(t, guardtest.Of[lock.BackendRecovered](&events), 1)
				failures := guardtest.Of[lock.BackendFailed](&events)
				require.Len(t, failures, 1)
				assert.ErrorContains(t, failures[0].Err, link.Options().Addr)
			})
		})
	}
}

func TestAbandonedAcquireLeavesNoKey(t *testing.T) {
	for name, silence := range map[string]func(*bubble.Link){
		"if it arrives before its release": (*bubble.Link).Silence,
		"if it arrives after its release":  (*bubble.Link).SilenceOpen,
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				store := bubble.NewStore(t, bubble.Single)
				l, link := connect(t, store)

				silence(link)
				require.ErrorIs(t, lockOnce(t, l, "key"), lock.ErrUnavailable)
				time.Sleep(3 * time.Second)

				link.Resume()
				time.Sleep(time.Second)
				assert.Contains(t, store.Servers[0].Keys(), prefix+"{"+prefix+"key}:reqlock-fence", "the acquire has arrived")
				assert.Equal(t, []bool{false}, holders(store, "key"))
			})
		})
	}
}

func TestLostReplyIsNotContention(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		l, link := connect(t, store)
		link.HoldReplies()
		result := lockInBackground(t, l, "key")
		require.Equal(t, []bool{true}, holders(store, "key"))
		link.Cut()
		link.Resume()
		require.NoError(t, <-result)
	})
}

func TestLeaseSurvivesFailedRenewals(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		l, _ := connect(t, store)
		lease := hold(t, l, "key")
		time.AfterFunc(longTTL-time.Second, refuse(store, "EVALSHA", "NOPERM"))
		time.Sleep(2 * longTTL)
		require.NoError(t, lease.Release(t.Context()))
	})
}

func TestOutageLastsWhileRedisRefusesWrites(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	var events guardtest.Events
	l := open(t, dial(t, srv.Addr()), redsynclock.WithObserver(events.Observe))
	lease := hold(t, l, "running")
	require.NoError(t, srv.Client().ConfigSet(t.Context(), "maxmemory", "1").Err())
	require.ErrorContains(t, lockOnce(t, l, "key"), "OOM")
	time.Sleep(1500 * time.Millisecond) // longer than the quiet period that ends an outage
	require.NoError(t, lease.Release(t.Context()))
	require.Empty(t, guardtest.Of[lock.BackendRecovered](&events))

	require.NoError(t, srv.Client().ConfigSet(t.Context(), "maxmemory", "0").Err())
	guardtest.Await[lock.BackendRecovered](t, &events)
}

func TestRetriesDuringAStallAddNoLoadAndFindTheKeyFree(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		l, link := connect(t, store)
		var sets atomic.Int64
		store.Servers[0].Server().SetPreHook(func(_ *server.Peer, command string, _ ...string) bool {
			if command == "SET" {
				sets.Add(1)
			}
			return false
		})

		link.Silence()
		time.AfterFunc(2*time.Second, link.Resume)
		const callers = 20
		concurrently(callers, func(i int) {
			err := lock.ErrUnavailable
			for start := time.Now(); errors.Is(err, lock.ErrUnavailable) && time.Since(start) < 3*time.Second; time.Sleep(5 * time.Millisecond) {
				_, err = l.Acquire(t.Context(), strconv.Itoa(i), lock.Options{TTL: longTTL})
			}
			assert.NoError(t, err)
		})
		assert.Less(t, sets.Load(), int64(10*callers))
	})
}

// A Cluster client with ReadOnly gets one of these errors from a former master, instead of a redirect.
func TestLeaseSurvivesIfItsMasterBecomesAReplica(t *testing.T) {
	const ofValkey = "ERR Attempted to access a non local key in a cluster node"
	for name, tt := range map[string]struct {
		refusal string
		wrapped bool
	}{
		"Redis":                         {"READONLY You can't write against a read only replica.", false},
		"Valkey":                        {ofValkey, false},
		"Valkey, with a wrapped client": {ofValkey, true},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				store := bubble.NewStore(t, bubble.Shards)
				var master atomic.Int32
				link := store.NewLink()
				o := link.ClusterOptions()
				o.ClusterSlots = func(context.Context) ([]redis.ClusterSlot, error) {
					return []redis.ClusterSlot{{End: 16383, Nodes: []redis.ClusterNode{{Addr: o.Addrs[master.Load()]}}}}, nil
				}
				cluster := redis.NewClusterClient(o)
				t.Cleanup(func() { _ = cluster.Close() })

				var client redis.UniversalClient = cluster
				if tt.wrapped {
					client = struct{ *redis.ClusterClient }{cluster}
				}
				lease, err := open(t, []redis.UniversalClient{client}).Acquire(t.Context(), "key", lock.Options{})
				require.NoError(t, err)

				token, err := store.Servers[0].Get(prefix + "key")
				require.NoError(t, err)
				require.NoError(t, store.Servers[1].Set(prefix+"key", token))
				master.Store(1)
				refuse(store, "EVALSHA", tt.refusal)

				time.Sleep(2 * lock.DefaultTTL)
				require.NoError(t, context.Cause(lease.Context()))
				assert.NoError(t, lease.Release(t.Context()))
			})
		})
	}
}
