package quota_test

import (
	"math"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

func TestAdjustAndReset(t *testing.T) {
	eachLocker(t, func(t *testing.T, locks lock.Locker) {
		ctx, b, limit := t.Context(), budgetFor(t, locks, threeScopes(plenty, plenty)), quota.Cost(100, month)
		job := quota.Job{Model: "flat", Estimate: quota.Estimate{Prompt: 10}, Limits: map[quota.Account][]quota.Limit{teamAccount: {limit}}}
		running, err := b.ReserveJob(ctx, job)
		require.NoError(t, err)
		require.NoError(t, b.Adjust(ctx, teamAccount, limit, 130))
		balance, err := b.Balance(ctx, teamAccount, limit)
		require.NoError(t, err)
		require.Positive(t, balance.Reset)
		require.Equal(t, quota.Balance{Used: 150, Left: 0, Reset: balance.Reset}, balance)
		_, err = b.ReserveJob(ctx, job)
		require.EqualError(t, err, "quota: a limit is exceeded: a cost of 0.0001 per month (scope team)")

		require.NoError(t, b.Adjust(ctx, teamAccount, limit, -60))
		require.Equal(t, 90, used(t, b, teamAccount, limit))
		require.NoError(t, b.Reset(ctx, teamAccount, limit))
		require.Equal(t, 20, used(t, b, teamAccount, limit), "the running reservation stays")
		require.NoError(t, running.Settle(ctx, 3))
		require.Equal(t, 6, used(t, b, teamAccount, limit))

		require.NoError(t, b.Adjust(ctx, teamAccount, quota.Requests(5, month), 1))
		require.Zero(t, used(t, b, teamAccount, quota.Concurrent(1)), "an adjustment occupies no slot")
		require.ErrorContains(t, b.Reset(ctx, teamAccount, quota.Concurrent(1)), "cannot be adjusted")
		require.ErrorContains(t, b.Reset(ctx, quota.Account{Scope: "teams", Subject: "u"}, limit), `no scope "teams"`)
		require.ErrorContains(t, b.Adjust(ctx, teamAccount, limit, math.MinInt64), "must be from")
	})
}

func TestRefundReachesThePreviousPeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, limit := budgetFor(t, memlock.New(), threeScopes(plenty, plenty)), quota.Tokens(100, time.Minute)
		require.NoError(t, b.Adjust(t.Context(), userAccount, limit, 80))
		time.Sleep(90 * time.Second)
		require.NoError(t, b.Adjust(t.Context(), userAccount, limit, -15))
		require.Equal(t, 80/2-15, used(t, b, userAccount, limit))
	})
}
