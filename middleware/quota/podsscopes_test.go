//go:build full

package quota_test

import (
	"fmt"
	"net/http"
	"sync"
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestScopesHoldAcrossPods(t *testing.T) {
	timeout := redislock.WithTimeout(testkit.LongTimeout)
	single, cluster, sentinel := redistest.Start(t), redistest.StartCluster(t), redistest.StartSentinel(t)
	masters := []redis.UniversalClient{redistest.Start(t).Client(), redistest.Start(t).Client(), redistest.Start(t).Client()}
	for name, open := range map[string]func() (*redislock.Locker, error){
		"single":   func() (*redislock.Locker, error) { return redislock.New(single.Client(), timeout) },
		"Cluster":  func() (*redislock.Locker, error) { return redislock.New(cluster.Client(), timeout) },
		"Sentinel": func() (*redislock.Locker, error) { return redislock.New(sentinel.Client(), timeout) },
		"quorum":   func() (*redislock.Locker, error) { return redislock.NewQuorum(masters, timeout) },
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
