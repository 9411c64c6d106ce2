// The race detector enlarges stack frames and the stack guard, which doubles a follower's stack.

//go:build !race

package join_test

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit"
)

// A follower costs little more than its goroutine, the request and the writer that it
// comes with included, however long the response is.
func TestFollowersAreSmall(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}
	const followers, short, long = 1000, 100 << 10, 500 << 10
	held(joining(), followers, short) // what goroutines leave behind for the next ones is there
	alone := held(joining(), 0, short)
	all := held(joining(), followers, short)
	longer := held(joining(), followers, long)
	each := (all.all() - alone.all()) / followers
	t.Logf("%+v alone, %+v with %d followers: %d bytes each; %+v when longer", alone, all, followers, each, longer)
	assert.LessOrEqual(t, each, int64(16<<10))
	assert.Less(t, longer.heap-all.heap, int64(long-short), "the followers share one compressed copy")
}
