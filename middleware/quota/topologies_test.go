//go:build full

package quota_test

import (
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// allKinds has limits of several kinds. Only the request limit is low.
var allKinds = []quota.Limit{
	quota.Requests(5, 366*24*time.Hour), quota.Tokens(100_000, time.Minute),
	quota.Tokens(1000, quota.PerDay(nil)), quota.Tokens(1000, quota.PerMonth(nil)), quota.Concurrent(100),
}

// openAllKinds opens two sites whose users have all kinds of limits. A request reserves ten
// tokens and settles three.
func openAllKinds(t *testing.T, client func() redis.UniversalClient) (pods [2]*site) {
	for i := range pods {
		locks, err := redislock.New(client())
		require.NoError(t, err)
		t.Cleanup(func() { assert.NoError(t, locks.Close()) })
		estimate := quota.WithEstimate(func(*http.Request, []byte) quota.Estimate { return quota.Estimate{Prompt: 10} })
		pods[i] = serve(t, setup{
			locks:  locks,
			budget: quota.New(locks, keyfuncs.Header("X-User"), always(allKinds...), estimate),
			guard:  []middleware.Option{middleware.WithTTL(time.Second)}, // also the grace period after a failover
			handler: func(_ http.ResponseWriter, r *http.Request) {
				reserved, _ := quota.From(r.Context())
				assert.NoError(t, reserved.Settle(r.Context(), 3))
			},
		})
	}
	return pods
}

// All keys of a subject are in one Cluster slot, and the guard's lock can be in another. The limit
// is enforced exactly for a subject on each master.
func TestPodsShareBudgetsOnACluster(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	pods := openAllKinds(t, func() redis.UniversalClient { return cluster.Client() })
	admin := cluster.Client()

	for _, master := range cluster.Masters() {
		name := cluster.Key(master, "user")
		require.Equal(t, master.Addr(), cluster.Owner(quotaKey(name)).Addr())

		var served, refused atomic.Int32
		var all sync.WaitGroup
		for i := range 20 {
			all.Go(func() {
				switch a := pods[i%2].send(user(name), path(fmt.Sprint("/", i))); {
				case !assert.NoError(t, a.Err):
				case a.StatusCode == http.StatusOK:
					served.Add(1)
				default:
					refused.Add(1)
					assert.Contains(t, a.Text, `"reason":"`+string(middleware.RateLimited)+`"`)
				}
			})
		}
		all.Wait()

		require.EqualValues(t, 5, served.Load())
		require.EqualValues(t, 15, refused.Load())
		s, err := readLimit(t.Context(), admin, name, "tokens-per-month/UTC")
		require.NoError(t, err)
		require.EqualValues(t, 15, s.spent)
		require.Zero(t, s.held)
	}
}

func TestReplicatedUsageSurvivesASentinelFailover(t *testing.T) {
	t.Parallel()
	sentinel := redistest.StartSentinel(t)
	pods := openAllKinds(t, func() redis.UniversalClient { return sentinel.Client() })

	for _, p := range pods {
		require.Equal(t, http.StatusOK, p.get(user("u")).StatusCode)
	}

	old := sentinel.Master()
	for _, replica := range sentinel.Replicas() {
		require.Eventually(t, func() bool {
			s, err := readLimit(t.Context(), replica.Client(), "u", "tokens-per-month/UTC")
			return err == nil && s.spent == 2*3 && s.held == 0
		}, patience, 10*time.Millisecond)
	}

	old.Kill()
	sentinel.AwaitMaster(old)
	for i, p := range pods {
		var a answer
		require.Eventually(t, func() bool {
			a = p.get(user("u"))
			return a.StatusCode == http.StatusOK
		}, 2*patience, 20*time.Millisecond)
		require.Contains(t, a.Header.Get("Ratelimit"), fmt.Sprintf(`"requests-per-31622400s";r=%d`, 5-2-(i+1)))
	}

	require.Equal(t, http.StatusOK, pods[0].get(user("u")).StatusCode)
	requireDenied(t, pods[1].get(user("u")), middleware.RateLimited)
	s, err := readLimit(t.Context(), sentinel.Client(), "u", "tokens-per-month/UTC")
	require.NoError(t, err)
	require.EqualValues(t, 5*3, s.spent)
}

func TestScopesHoldAcrossPods(t *testing.T) {
	single, cluster, sentinel := redistest.Start(t), redistest.StartCluster(t), redistest.StartSentinel(t)
	masters := []redis.UniversalClient{redistest.Start(t).Client(), redistest.Start(t).Client(), redistest.Start(t).Client()}
	for name, open := range map[string]func() (*redislock.Locker, error){
		"single":   func() (*redislock.Locker, error) { return redislock.New(single.Client()) },
		"Cluster":  func() (*redislock.Locker, error) { return redislock.New(cluster.Client()) },
		"Sentinel": func() (*redislock.Locker, error) { return redislock.New(sentinel.Client()) },
		"quorum":   func() (*redislock.Locker, error) { return redislock.NewQuorum(masters) },
	} {
		t.Run(name, func(t *testing.T) { testScopesHold(t, open) })
	}
}

func testScopesHold(t *testing.T, open func() (*redislock.Locker, error)) {
	const price, perUser, perTeam, total = 1001, 6, 50, 100 // the limits are in requests
	scopes := threeScopes(quota.Cost(perTeam*price, month), quota.Cost(total*price, month), quota.Cost(perUser*price, month), quota.Concurrent(10))
	exact := quota.WithEstimate(func(*http.Request, []byte) quota.Estimate { return quota.Estimate{Prompt: 1, Completion: 1} })

	var b *quota.Budget
	var pods [3]*site
	for i := range pods {
		locks, err := open()
		require.NoError(t, err)
		t.Cleanup(func() { assert.NoError(t, locks.Close()) })
		b = budgetFor(t, locks, scopes, exact)
		pods[i] = serve(t, setup{budget: b, handler: said("2")})
	}

	send := func(i int) {
		member := i / 10
		team := min(member/5, 2) // The last team reaches its own limit, and the others those of their users.
		a := pods[i%3].send(chat("1"), path(fmt.Sprint("/", i)), user(fmt.Sprint(member)), set("X-Team", fmt.Sprint(team)))
		if assert.NoError(t, a.Err) {
			assert.Contains(t, []int{http.StatusOK, http.StatusTooManyRequests}, a.StatusCode)
		}
	}

	var clients sync.WaitGroup
	for i := range 300 {
		clients.Go(func() { send(i) })
	}
	clients.Wait()

	sum := func(scope string, accounts, limit int) (all int) {
		for i := range accounts {
			n := used(t, b, quota.Account{Scope: scope, Subject: fmt.Sprint(i)}, plenty)
			require.LessOrEqual(t, n, limit*price)
			all += n
		}
		return all
	}

	runs := int(pods[0].runs.Load() + pods[1].runs.Load() + pods[2].runs.Load())
	require.Positive(t, runs)
	require.LessOrEqual(t, runs, total)
	require.Equal(t, runs*price, sum("user", 30, perUser))
	require.Equal(t, runs*price, sum("team", 3, perTeam))
	require.Equal(t, runs*price, used(t, b, serviceAccount, plenty))

	require.NoError(t, b.Reset(t.Context(), serviceAccount, plenty))
	require.Zero(t, used(t, b, serviceAccount, plenty))
}
