package redsynclock_test

import (
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"testing"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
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
	t.Parallel()
	srv := redistest.Start(t)
	hold(t, open(t, dial(t, srv.Addr())), "key")
	proxy := redistest.NewProxy(t, srv.Addr())
	l := open(t, dial(t, proxy.Addr()))
	cost := func(requests int, wait time.Duration) int {
		pod := httplock.New(l, fixedKey, middleware.WithWait(wait))(http.NotFoundHandler())
		monitor := srv.Monitor(t)
		concurrently(requests, func(int) { assert.Equal(t, http.StatusTooManyRequests, post(pod, "/").Code) })
		return len(monitor.Stop().TopLevel())
	}
	cost(1, 0) // connects and loads the scripts
	proxy.Delay(5 * time.Millisecond)
	one, waiting, trying := cost(1, time.Second), cost(200, time.Second), cost(200, 0)
	t.Logf("commands: 1 waiter %d, 200 waiters %d, 200 tries %d", one, waiting, trying)
	assert.LessOrEqual(t, waiting, 2*one)
	assert.LessOrEqual(t, trying, 2*one)
}

func TestFairness(t *testing.T) {
	t.Parallel()
	clients := dial(t, redistest.Start(t).Addr())
	guardtest.Fairness(t, open(t, clients), open(t, clients))
}
