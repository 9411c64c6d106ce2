package builtin_test

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/base/builtin"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/zklock"
)

// A quorum has the same type as a Locker on one server.
func TestEachLockerIsMarked(t *testing.T) {
	for _, l := range []lock.Locker{new(memlock.Locker), new(pglock.Locker), new(redislock.Locker), new(redsynclock.Locker), new(zklock.Locker)} {
		assert.True(t, builtin.Is(l), "%T", l)
	}
}

func TestWrapperIsNotMarked(t *testing.T) {
	type wrapper struct{ *memlock.Locker }

	for _, l := range []lock.Locker{wrapper{memlock.New()}, &wrapper{memlock.New()}, wrapper{}} {
		assert.False(t, builtin.Is(l), "%#v", l)
	}
}
