package recordstore

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
)

// A damaged value is an error. It never looks like a missing record, because the
// handler would then run again.
func FuzzStoredValue(f *testing.F) {
	for _, value := range []string{"", "c7 data", "c0 data", "wdata", "w7 data", "d7 ", "x"} {
		f.Add(value, false)
		f.Add(value, true)
	}

	f.Fuzz(func(t *testing.T, value string, quorum bool) {
		record, err := parseRecord(value)
		if quorum {
			record, err = newestRecord([]any{nil, value})
		}

		switch {
		case err != nil:
			require.ErrorIs(t, err, lock.ErrUnavailable)
		case record == nil:
			require.True(t, value == "" || value[0] == 'd')
		default:
			require.Equal(t, value[0] == 'c', record.Fence != 0)
			require.True(t, strings.HasSuffix(value, record.Data))
		}
	})
}
