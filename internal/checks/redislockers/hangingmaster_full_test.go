// Four pods each repeat up to 1,024 releases. With the race detector or other tests, that saturates the CPU.

//go:build full && !race && !crowded && !premerge

package redislockers_test

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/middleware/lock"
)

func TestHangingMasterRejectsNoOtherKey(t *testing.T) {
	cluster, victim := startShards(t)
	hanging := keyOn(cluster, victim, "hanging")
	healthy := healthyKeys(cluster)
	running := startClusterPods(t, cluster)
	for _, p := range running {
		require.NoError(t, p.try(t.Context(), hanging))
	}

	victim.Pause()
	defer victim.Resume() // Close would wait for the abandoned calls.
	keepFlagged(t, cluster, victim)
	reloadMaps(t, running)

	for _, p := range slices.Concat(running, startClusterPods(t, cluster)) {
		require.ErrorIs(t, p.try(t.Context(), hanging), lock.ErrUnavailable, p.name)

		stop := p.keepTrying(t, hanging)
		for _, key := range healthy {
			time.Sleep(retryPause / 2)
			assert.NoError(t, p.try(t.Context(), key), p.name)
		}
		stop()
	}
}

// keepTrying imitates the requests of many users for the slot of key, until the caller calls stop.
func (p clusterPod) keepTrying(t *testing.T, key string) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var users sync.WaitGroup
	for i := range 150 { // more than the Locker's limit of calls in flight
		users.Go(func() {
			for base.Sleep(ctx, retryPause) {
				_ = p.try(ctx, key+strconv.Itoa(i))
			}
		})
	}
	return func() {
		cancel()
		users.Wait()
	}
}
