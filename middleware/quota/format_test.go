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
