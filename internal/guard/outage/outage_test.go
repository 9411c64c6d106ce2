package outage_test

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/guard/outage"
	"github.com/reqlock/reqlock/middleware/lock"
)

func TestHolderDoesNotWaitBehindNewRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tracker := &outage.Tracker{Limit: 5 * time.Second}
		var newRequests sync.WaitGroup
		defer newRequests.Wait()
		for range 200 {
			newRequests.Go(func() { tracker.NewWait().Again(t.Context(), outage.LookUp, lock.ErrUnavailable) })
		}
		time.Sleep(time.Second)

		start := time.Now()
		require.True(t, tracker.NewWait().Again(t.Context(), outage.Claim, lock.ErrUnavailable))
		require.Less(t, time.Since(start), 200*time.Millisecond)
	})
}
