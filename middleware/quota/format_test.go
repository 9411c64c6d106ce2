package quota_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/quota"
)

// Pods of different versions share these keys, so a change needs a migration.
func TestStoredFormat(t *testing.T) {
	t.Parallel()
	locks, server := openLocks(t)
	b := budgetFor(t, locks, append(threeScopes(plenty, plenty), quota.Scope{Subject: keyfuncs.Path, Limits: always()}))
	ctx, rdb, limits := t.Context(), server.Client(), []quota.Limit{plenty, quota.Tokens(100, month)}

	r, err := b.ReserveJob(ctx, quota.Job{
		Model: "flat", Estimate: quota.Estimate{Prompt: 7},
		Limits: map[quota.Account][]quota.Limit{teamAccount: limits, {Subject: "u"}: limits},
	})
	require.NoError(t, err)
	defer r.Cancel(ctx)

	year, current, _ := time.Now().UTC().Date()
	start := func(m time.Month) int64 { return time.Date(year, m, 1, 0, 0, 0, 0, time.UTC).UnixMilli() }
	require.Len(t, server.Keys("reqlock:{*"), 8)
	for key, want := range map[string]struct{ limit, amount string }{
		"reqlock:{u}:quota":      {"tokens-per-month/UTC", "7"},
		"reqlock:{u}:quota/team": {"tokens-per-month/UTC", "7"},
		"reqlock:{u}:cost":       {"cost-per-month/UTC", "14"},
		"reqlock:{u}:cost/team":  {"cost-per-month/UTC", "14"},
	} {
		ids := rdb.ZRange(ctx, key+":held", 0, -1).Val()
		require.Len(t, ids, 1, key)
		require.Equal(t, map[string]string{
			want.limit:   fmt.Sprintf("%d %s %d 0", start(current), want.amount, start(current-1)),
			"=" + ids[0]: fmt.Sprintf("%s t %s %d", want.amount, want.limit, start(current)),
		}, rdb.HGetAll(ctx, key).Val())
	}

	require.NoError(t, b.Adjust(ctx, userAccount, plenty, 5))
	const key = "reqlock:{u}:cost/user"
	require.ElementsMatch(t, []string{"x", fmt.Sprintf("%d 5 %d 0", start(current), start(current-1))}, rdb.HVals(ctx, key).Val())
	require.Positive(t, min(rdb.PTTL(ctx, key).Val(), rdb.PTTL(ctx, key+":held").Val()))
}

func TestStoredFormatOfAnchoredWindows(t *testing.T) {
	t.Parallel()
	locks, server := openLocks(t)
	anchor := time.Date(2026, 1, 5, 4, 5, 9, 0, time.UTC)
	var limits []quota.Limit
	for _, window := range []quota.Calendar{quota.PerMonthFrom(anchor), quota.PerWeekFrom(anchor)} {
		limits = append(limits, quota.Requests(100, window), quota.Tokens(100, window), quota.Cost(100, window))
	}

	b := budgetFor(t, locks, threeScopes(plenty, plenty))
	r, err := b.ReserveJob(t.Context(), quota.Job{Model: "flat", Limits: map[quota.Account][]quota.Limit{userAccount: limits}})
	require.NoError(t, err)
	require.NoError(t, r.Settle(t.Context(), 7))

	require.ElementsMatch(t, []string{
		"requests-per-month/from:05T04:05:09", "requests-per-week/from:MonT04:05:09",
		"tokens-per-month/from:05T04:05:09", "tokens-per-week/from:MonT04:05:09",
	}, server.Client().HKeys(t.Context(), "reqlock:{u}:quota/user").Val())
	require.ElementsMatch(t, []string{"cost-per-month/from:05T04:05:09", "cost-per-week/from:MonT04:05:09"},
		server.Client().HKeys(t.Context(), "reqlock:{u}:cost/user").Val())
}
