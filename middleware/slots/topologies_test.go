//go:build full

package slots_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/slots"
)

func TestSentinel(t *testing.T) {
	t.Parallel()
	checkRotation(t, redisService(t, redistest.StartSentinel(t).Client(), slots.Config{Size: 1}))
}

func TestClusterAfterAMigration(t *testing.T) {
	t.Parallel()
	cluster := redistest.StartCluster(t)
	s := redisService(t, cluster.Client(), slots.Config{Size: 1})
	holder, waiter := acquire(t, s.pods[0], "a"), start(t.Context(), s.pods[1], "b")
	s.awaitQueued(1)

	for _, master := range cluster.Masters() {
		if master != cluster.Owner(poolKey) {
			cluster.Migrate(poolKey, master)
			break
		}
	}
	assert.NoError(t, holder.Context().Err())

	holder.Release()
	granted(t, waiter).Release()
	checkRotation(t, s)
}

func TestWaitersOfAllTenantsAreBounded(t *testing.T) {
	onEachStore(t, slots.Config{Size: 1, Wait: time.Hour}, func(t *testing.T, s service) {
		acquire(t, s.pods[0], "holder")
		for i := range 10_000 {
			start(t.Context(), s.pods[i%2], fmt.Sprint(i))
		}
		s.awaitQueued(10_000)
		require.ErrorIs(t, receive(t, start(t.Context(), s.pods[0], "last")).err, slots.ErrNoCapacity)
	})
}
