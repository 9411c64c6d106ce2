package lockcore

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestLimiterQueuesABurstButRejectsLastingOverload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lim := limiter{slots: make(chan struct{}, 1), slowWait: time.Second}
		for range 2 { // the second round starts after the overload has ended
			ctx, cancel := context.WithCancel(t.Context())
			results := make(chan error, 2*maxCongestedWaiters)
			for range cap(results) {
				go func() { results <- lim.enter(ctx, time.Hour) }()
			}
			require.NoError(t, <-results)
			time.Sleep(2 * lim.slowWait)
			require.Empty(t, results, "a burst must wait")

			lim.free()
			require.NoError(t, <-results)

			start := time.Now()
			require.ErrorIs(t, lim.enter(ctx, time.Hour), errTooManyCalls)
			require.Zero(t, time.Since(start))

			cancel()
			synctest.Wait()
			lim.free()
		}
	})
}
