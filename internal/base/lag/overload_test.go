package lag

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
)

func TestOverloadOrOutage(t *testing.T) {
	const overload, outage = true, false
	for name, c := range map[string]struct {
		wait Wait
		want bool
	}{
		"no measurement":                          {Wait{}, outage},
		"silent server, idle process":             {Wait{Steps: 10, SilentSteps: 10}, outage},
		"silent server, queued call":              {Wait{Steps: 10, SilentSteps: 10, Queued: true}, outage},
		"silent server, pause of 3 s":             {Wait{Steps: 10, SilentSteps: 10, Lag: 3000 * ms}, outage},
		"silent server, busy process":             {Wait{Steps: 8, SilentSteps: 8, Lag: 8 * 400 * ms}, outage},
		"silent server, congested process":        {Wait{Steps: 4, SilentSteps: 4, Lag: 4 * 1000 * ms}, overload},
		"last reply before a silence, busy":       {Wait{Steps: 10, SilentSteps: 6, Lag: 10 * 200 * ms}, outage},
		"last reply before a silence, queued":     {Wait{Steps: 10, SilentSteps: 6, Queued: true}, outage},
		"replying server, one slow call":          {Wait{Steps: 10, SilentSteps: 1, Lag: 10 * ms}, outage},
		"replying server, busy process":           {Wait{Steps: 10, SilentSteps: 5, Lag: 10 * 20 * ms}, overload},
		"replying server, queued call":            {Wait{Steps: 10, SilentSteps: 5, Queued: true}, overload},
		"refused connection just after the reply": {Wait{Steps: 1, SilentSteps: 1, Lag: 200 * ms}, outage},
	} {
		assert.Equal(t, c.want, c.wait.Overloaded(), name)
	}
}

func TestOverloadIsUnavailableButNoOutage(t *testing.T) {
	overloaded := fmt.Errorf("acquire: %w", ErrOverloaded)
	assert.ErrorIs(t, overloaded, lock.ErrUnavailable)
	assert.False(t, IsOutage(overloaded))
	assert.False(t, IsOutage(lock.ErrBusy))
	assert.True(t, IsOutage(fmt.Errorf("acquire: %w", lock.ErrUnavailable)))
}

func TestMeasureCountsSilenceInSteps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start, ctx := time.Now(), new(Pool).Get(timeout)
		late(ctx, map[int]time.Duration{0: 800 * ms})
		time.Sleep(time.Minute)

		// The process has read this reply directly after its pause, and most of the time has passed by then.
		assert.Equal(t, Wait{Steps: 10, SilentSteps: 9, Lag: 800 * ms}, Measure(ctx, start.Add(860*ms)))
		assert.Equal(t, Wait{Steps: 10, SilentSteps: 1, Lag: 800 * ms}, Measure(ctx, start.Add(1290*ms)))
	})
}

func TestMeasureUsesTheTimeoutThatHasEnded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		outer := new(Pool).Get(timeout)
		derived, cancel := context.WithCancel(outer)
		defer cancel()
		inner, cancel := WithTimeout(derived, time.Hour)
		defer cancel()
		detached, cancel := WithTimeout(context.WithoutCancel(derived), time.Hour)
		defer cancel()
		<-inner.Done()

		assert.Equal(t, 10, Measure(inner, time.Time{}).Steps)
		assert.Equal(t, 1, Measure(detached, time.Time{}).Steps)
		assert.Zero(t, Measure(t.Context(), time.Time{}))
	})
}

func TestGaugeRejectsOnlyWhileTheCongestionLasts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g Gauge
		delays := make(chan time.Duration)
		g.sampling.Store(true)
		go g.sample(func() time.Duration { return <-delays })
		after := func(delay time.Duration) bool {
			delays <- delay
			synctest.Wait()
			return g.Overloaded()
		}

		assert.False(t, after(2*time.Second), "one delay can be a pause")
		assert.True(t, after(2*time.Second))
		require.False(t, after(0))
	})
}
