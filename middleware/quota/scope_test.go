package quota_test

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
)

var (
	month  = quota.PerMonth(nil)
	plenty = quota.Cost(1e9, month)

	userAccount    = quota.Account{Scope: "user", Subject: "u"}
	teamAccount    = quota.Account{Scope: "team", Subject: "u"}
	serviceAccount = quota.Account{Scope: "service", Subject: "all"}

	inTeam = set("X-Team", "u")

	// With the model m, chat("10") reserves 10,002 micros and said("2") costs 1,001.
	withPrices = quota.WithPrices(func(model string) (quota.Price, bool) {
		p, ok := map[string]quota.Price{
			"m":        {Input: 1e6, CacheRead: 10e6, CacheWrite: 100e6, Output: 1000e6},
			"flat":     {Input: 2e6, Output: 2e6},
			"negative": {Input: -1},
		}[model]
		return p, ok
	})
)

// threeScopes has no team limit for a request without X-Team.
func threeScopes(team, service quota.Limit, user ...quota.Limit) []quota.Scope {
	return []quota.Scope{
		{Name: "user", Subject: keyfuncs.Header("X-User"), Limits: always(user...)},
		{Name: "team", Subject: keyfuncs.Header("X-Team"), Limits: func(r *http.Request) []quota.Limit {
			return slices.Repeat([]quota.Limit{team}, len(r.Header["X-Team"]))
		}},
		{Name: "service", Subject: keyfuncs.Const("all"), Limits: always(service)},
	}
}

func budgetFor(t testing.TB, locks lock.Locker, scopes []quota.Scope, opts ...quota.Option) *quota.Budget {
	t.Helper()
	b, err := quota.For(locks, scopes, append([]quota.Option{withPrices}, opts...)...)
	require.NoError(t, err)
	return b
}

func used(t *testing.T, b *quota.Budget, a quota.Account, l quota.Limit) int {
	t.Helper()
	balance, err := b.Balance(t.Context(), a, l)
	require.NoError(t, err)
	return int(balance.Used)
}

func eachLocker(t *testing.T, test func(*testing.T, lock.Locker)) {
	t.Parallel()
	t.Run("Redis", func(t *testing.T) { test(t, sitetest.OpenLocks(t, redistest.Start(t))) })
	t.Run("memory", func(t *testing.T) { test(t, memlock.New()) })
}

func TestRequestReservesFromAllScopesOrNone(t *testing.T) {
	eachLocker(t, func(t *testing.T, locks lock.Locker) {
		requests := quota.Requests(100, month)
		b := budgetFor(t, locks, threeScopes(quota.Cost(11_000, month), plenty, requests, plenty))
		s := serve(t, setup{budget: b, handler: said("2")})
		a := s.get(chat("10"), inTeam)
		require.Equal(t, `"requests-per-month";q=100, "cost-per-month";q=1000000000;qu="micros"`, a.Header.Get("Ratelimit-Policy"))
		require.Empty(t, a.Header.Get("X-Ratelimit-Limit-Cost"))

		a = s.get(chat("10"), inTeam)
		requireDenied(t, a, middleware.InsufficientQuota)
		require.Contains(t, a.Text, `"not enough of the budget is left (scope team)"`)
		require.Equal(t, http.StatusOK, s.get(chat("10")).StatusCode, "a scope without limits needs no subject")

		a = s.get(chat("2000000"))
		require.Contains(t, a.Text, "a cost of 1000.00 per month; it needs up to 2000.000002")
		require.Equal(t, "98", a.Header.Get("X-Ratelimit-Remaining-Requests"))

		require.Equal(t, 2, used(t, b, userAccount, requests))
		for account, want := range map[quota.Account]int{userAccount: 2002, teamAccount: 1001, serviceAccount: 2002} {
			require.Equal(t, want, used(t, b, account, plenty), account)
		}
	})
}

// Otherwise a user without quota could briefly hold shared quota, and other users would be rejected.
func TestOtherScopesAreReservedOnlyAfterTheFirstHasAdmitted(t *testing.T) {
	t.Parallel()
	locks, server := openLocks(t)
	b := budgetFor(t, locks, threeScopes(plenty, plenty))
	job := quota.Job{Model: "flat", Limits: map[quota.Account][]quota.Limit{userAccount: {quota.Requests(1, month)}, serviceAccount: {plenty}}}
	monitor := server.Monitor(t)
	admitted, err := b.ReserveJob(t.Context(), job)
	require.NoError(t, err)
	require.NoError(t, admitted.Settle(t.Context(), 1))
	require.Contains(t, fmt.Sprint(monitor.Stop()), "reqlock:{all}:")

	monitor = server.Monitor(t)
	_, err = b.ReserveJob(t.Context(), job)
	require.ErrorIs(t, err, quota.ErrExceeded)
	require.NotContains(t, fmt.Sprint(monitor.Stop()), "reqlock:{all}:", "a rejected job must not reach the service scope")
}

func TestClientsDoNotSeeTheServiceBudget(t *testing.T) {
	scopes := threeScopes(plenty, quota.Cost(10_777, month))
	for _, scopes := range [][]quota.Scope{scopes, scopes[2:]} {
		s := serve(t, setup{budget: budgetFor(t, memlock.New(), scopes), handler: said("2")})
		for _, status := range []int{http.StatusOK, http.StatusTooManyRequests} {
			a := s.get(chat("10"))
			require.Equal(t, status, a.StatusCode)
			require.NotRegexp(t, "Ratelimit|777", fmt.Sprint(a.Header, a.Text))
		}
	}
}

func TestForListsInvalidArguments(t *testing.T) {
	_, err := quota.For(struct{ lock.Locker }{}, []quota.Scope{{Name: "a b"}, {Name: "a b"}}, quota.WithPrices(nil), quota.WithModel(nil))
	for _, want := range []string{"ASCII", "twice", "subject function", "limits function", "WithPrices", "WithModel", "no store for budgets"} {
		require.ErrorContains(t, err, want)
	}
	_, err = quota.For(nil, nil)
	require.EqualError(t, err, "quota: For: there are no scopes\nthe Locker is nil")
}

func TestRedsynclockFindsTheCountersOfNew(t *testing.T) {
	t.Parallel()
	server, tokens := redistest.Start(t), quota.Tokens(100, month)
	require.NoError(t, spendOnce(t.Context(), openBudget(t, server), []quota.Limit{tokens}))
	b := budgetFor(t, openRedsync(t, server.Client()), []quota.Scope{{Subject: keyfuncs.Path, Limits: always()}})
	require.Equal(t, 70, used(t, b, quota.Account{Subject: "u"}, tokens))
}

func TestScopesOutlastAFullRedis(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	setMemory := func(bytes string) {
		assert.NoError(t, server.Client().ConfigSet(t.Context(), "maxmemory", bytes).Err())
	}
	locks, err := redislock.New(server.Client(), redislock.WithObserver(func(_ context.Context, e lock.Event) {
		if _, failed := e.(lock.BackendFailed); failed {
			setMemory("0")
		}
	}))
	require.NoError(t, err)
	defer locks.Close()
	b := budgetFor(t, locks, threeScopes(plenty, plenty, plenty))
	s := serve(t, setup{budget: b, handler: said("2"), guard: []middleware.Option{middleware.WithOutageWait(time.Minute)}})

	setMemory("1")
	require.Equal(t, http.StatusOK, s.get(chat("10"), inTeam).StatusCode)
	for _, account := range []quota.Account{userAccount, teamAccount, serviceAccount} {
		require.Equal(t, 1001, used(t, b, account, plenty), account)
	}
}

func TestFailureOfOneScopeCancelsTheOthers(t *testing.T) {
	t.Parallel()
	locks, server := openLocks(t)
	b := budgetFor(t, locks, threeScopes(plenty, plenty, plenty))
	require.NoError(t, server.Client().Set(t.Context(), "reqlock:{u}:cost/team", "not a hash", 0).Err())
	require.Equal(t, http.StatusServiceUnavailable, serve(t, setup{budget: b}).get(chat("10"), inTeam).StatusCode)
	require.Zero(t, used(t, b, userAccount, plenty)+used(t, b, serviceAccount, plenty))
}
