// The race detector enlarges stack frames and the stack guard, which doubles a follower's stack.

//go:build !race

package join_test

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit"
)

// A follower needs little memory beyond its goroutine, request and writer. The amount does not
// depend on the length of the response.
func TestFollowersAreSmall(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}

	const followers, short, long = 1000, 100 << 10, 500 << 10
	streamMemory(joinGuard(), followers, short) // warm-up, because the runtime keeps finished goroutines for reuse
	alone := streamMemory(joinGuard(), 0, short)
	all := streamMemory(joinGuard(), followers, short)
	longer := streamMemory(joinGuard(), followers, long)

	each := (all.all() - alone.all()) / followers
	t.Logf("%+v alone, %+v with %d followers: %d bytes each; %+v when longer", alone, all, followers, each, longer)
	assert.LessOrEqual(t, each, int64(16<<10))
	assert.Less(t, longer.heap-all.heap, int64(long-short), "the followers share one compressed copy")
}
