package listing_test

import (
	"errors"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/lockcore/listing"
	"github.com/reqlock/reqlock/middleware/lock"
)

func TestPagesContainEachNameOnce(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 200 {
		var names, got []string
		for range rng.IntN(50) {
			names = append(names, strconv.Itoa(rng.IntN(40)))
		}

		q := lock.Query{Limit: 1 + rng.IntN(10)}
		for more := true; more; more = q.Cursor != "" {
			pager := listing.NewPager(q)
			for _, i := range rng.Perm(len(names)) {
				pager.Add(names[i])
			}
			page, next := pager.Page()
			require.LessOrEqual(t, len(page), q.Limit)
			got, q.Cursor = append(got, page...), next
		}

		slices.Sort(names)
		require.Equal(t, slices.Compact(names), got)
	}
}

func TestReadMajority(t *testing.T) {
	type member = map[string]listing.Holder
	errDown := errors.New("down")
	read := func(m member) (member, error) {
		if m == nil {
			return nil, errDown
		}
		return m, nil
	}

	got, err := listing.ReadMajority([]member{
		{"held": {Token: "a", Fence: 9}, "split": {Token: "b"}},
		{"held": {Token: "a", Fence: 7}, "split": {Token: "c"}},
		{"held": {Token: "a", Fence: 7}},
	}, read)
	require.NoError(t, err)
	require.Equal(t, member{"held": {Token: "a", Fence: 7}}, got)

	_, err = listing.ReadMajority([]member{{}, nil, nil}, read)
	require.ErrorIs(t, err, errDown)
}
