package redsynclock_test

import (
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// Four processes increment a counter without atomicity. An overlap loses an update.
func TestExcludesPlainRedsyncProcesses(t *testing.T) {
	t.Parallel()
	const roleEnv, addrEnv, rounds = "REDSYNCLOCK_TEST_ROLE", "REDSYNCLOCK_TEST_ADDR", 50
	roles := []string{"plain", "plain", "guarded", "guarded"}

	if os.Getenv(roleEnv) == "" {
		srv := redistest.Start(t)
		concurrently(len(roles), func(i int) {
			cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
			cmd.Env = append(os.Environ(), roleEnv+"="+roles[i], addrEnv+"="+srv.Addr())
			out, err := cmd.CombinedOutput()
			assert.NoError(t, err, "%s", out)
		})
		require.Equal(t, strconv.Itoa(len(roles)*rounds), srv.Client().Get(t.Context(), "counter").Val())
		return
	}

	ctx, clients := t.Context(), dial(t, os.Getenv(addrEnv))
	rdb := clients[0]
	require.NoError(t, rdb.Incr(ctx, "ready").Err())
	require.Eventually(t, func() bool { return rdb.Get(ctx, "ready").Val() == strconv.Itoa(len(roles)) }, patience, time.Millisecond)

	increment := func() {
		n := rdb.IncrBy(ctx, "counter", 0).Val()
		time.Sleep(time.Millisecond)
		assert.NoError(t, rdb.Set(ctx, "counter", n+1, 0).Err())
	}

	if os.Getenv(roleEnv) == "guarded" {
		guard := httplock.New(open(t, clients, redsynclock.WithPrefix("")), fixedKey, middleware.WithWait(3*patience))
		pod := guard(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { increment() }))
		concurrently(rounds, func(int) { assert.Equal(t, http.StatusOK, post(pod, "/").Code) })
		return
	}

	mutex := redsync.New(goredis.NewPool(rdb)).NewMutex("key", redsync.WithExpiry(longTTL), redsync.WithTries(5000), redsync.WithRetryDelay(5*time.Millisecond))
	for range rounds {
		require.NoError(t, mutex.Lock())
		increment()
		_, err := mutex.Unlock()
		require.NoError(t, err)
	}
}

func TestCrowdCostsAboutAsMuchAsOneWaiter(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		require.NoError(t, store.Servers[0].Set(prefix+"key", "another process"))
		l, link := connect(t, store, redsynclock.WithBackoff(100*time.Millisecond, 100*time.Millisecond))
		link.Delay(5*time.Millisecond, 5*time.Millisecond)

		cost := func(requests int, wait time.Duration) int {
			pod := httplock.New(l, fixedKey, middleware.WithWait(wait))(http.NotFoundHandler())
			before := store.Servers[0].CommandCount()
			concurrently(requests, func(int) { assert.Equal(t, http.StatusTooManyRequests, post(pod, "/").Code) })
			return store.Servers[0].CommandCount() - before
		}

		one := cost(1, time.Second)
		assert.LessOrEqual(t, cost(200, time.Second), 2*one)
		assert.Less(t, cost(200, 0), one)
	})
}

func TestPausesGrowAndHaveJitter(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const shortest, longest = 10 * time.Millisecond, 200 * time.Millisecond
		store := bubble.NewStore(t, bubble.Single)
		require.NoError(t, store.Servers[0].Set(prefix+"key", "another process"))
		l, _ := connect(t, store, redsynclock.WithBackoff(shortest, longest))

		var attempts []time.Time
		store.Servers[0].Server().SetPreHook(func(_ *server.Peer, command string, args ...string) (handled bool) {
			if command == "SET" && args[0] == prefix+"key" {
				attempts = append(attempts, time.Now())
			}
			return false
		})
		_, err := l.Acquire(t.Context(), "key", lock.Options{Wait: 5 * time.Second})
		require.ErrorIs(t, err, lock.ErrBusy)

		var pauses []time.Duration
		for i := 1; i < len(attempts)-1; i++ { // The end of the wait cuts the last pause.
			pauses = append(pauses, attempts[i].Sub(attempts[i-1]))
		}
		assert.GreaterOrEqual(t, pauses[0], shortest)
		assert.LessOrEqual(t, pauses[0], 2*shortest)

		late := pauses[len(pauses)-15:]
		assert.GreaterOrEqual(t, slices.Min(late), longest/2)
		assert.LessOrEqual(t, slices.Max(late), longest)
		assert.Greater(t, slices.Max(late)-slices.Min(late), shortest, "jitter")
	})
}

func TestFairness(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		guardtest.Fairness(t, open(t, store.NewLink().Clients()), open(t, store.NewLink().Clients()))
	})
}

func TestOverlappingRequestsRunInOrder(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		var pods [3]lock.Locker
		for i := range pods {
			pods[i], _ = connect(t, store)
		}

		// With a Hold of 400 ms, the second request would end just as the third becomes overdue. Two pods
		// would then send at the same instant, and miniredis interleaves the commands of two pipelines.
		slowSaves := guardtest.Sequence{Requests: 4, Gap: 150 * time.Millisecond, Hold: 410 * time.Millisecond}
		assert.Zero(t, slowSaves.CountReordered(t, pods))

		quickSaves := guardtest.Sequence{Requests: 4, Gap: 50 * time.Millisecond, Hold: 120 * time.Millisecond}
		assert.Zero(t, quickSaves.CountReordered(t, pods))
	})
}

// Without idle time, the last request would start after 80 % of its wait.
func TestBurstThatFitsItsWaitIsServed(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		var pods [3]lock.Locker
		for i := range pods {
			pod, link := connect(t, store)
			link.Delay(0, 5*time.Millisecond)
			pods[i] = pod
		}

		page := guardtest.Burst{Requests: 9, Hold: 300 * time.Millisecond, Wait: 3 * time.Second}
		assert.Zero(t, page.CountRejected(t, pods, 16))
	})
}

// The other pod polls several times between the release and the next attempt of the distant pod.
func TestWaiterBehindALocalHolderIsNotOvertaken(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		distant, link := connect(t, store)
		link.Delay(20*time.Millisecond, 20*time.Millisecond)
		near, _ := connect(t, store, redsynclock.WithBackoff(10*time.Millisecond, 10*time.Millisecond))

		first := hold(t, distant, "key")
		served := make(chan string, 2)
		arrive := func(name string, pod lock.Locker) {
			go func() {
				lease := hold(t, pod, "key")
				served <- name
				assert.NoError(t, lease.Release(t.Context()))
			}()
			time.Sleep(100 * time.Millisecond)
		}

		arrive("second", distant)
		arrive("third", near)
		require.NoError(t, first.Release(t.Context()))

		assert.Equal(t, "second", <-served)
		assert.Equal(t, "third", <-served)
		time.Sleep(time.Second) // for the last release
	})
}
