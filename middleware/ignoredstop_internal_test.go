package middleware

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// This test needs the real clock, because handlers in a bubble do not use the shared timer.
func TestSharedTimerNotesACancellation(t *testing.T) {
	var w cancelWatch
	stopped, running := new(scope), new(scope)
	ctx, stop := context.WithCancel(t.Context())
	w.add(ctx, stopped)
	w.add(t.Context(), running)
	stop()

	require.Eventually(t, func() bool {
		w.mu.Lock()
		defer w.mu.Unlock()
		return !w.handlers[stopped].cancelled.IsZero()
	}, time.Minute, 10*time.Millisecond)
	assert.Positive(t, w.remove(stopped))
	assert.Zero(t, w.remove(running))
}

// An application's tests can share one guard between bubbles.
func TestSharedTimerLeavesTheHandlersOfABubbleAlone(t *testing.T) {
	var w cancelWatch
	w.add(t.Context(), new(scope))

	synctest.Test(t, func(t *testing.T) {
		handler := new(scope)
		ctx, stop := context.WithCancel(t.Context())
		w.add(ctx, handler)
		stop()

		time.Sleep(time.Minute)
		assert.Equal(t, time.Minute, w.remove(handler))
	})
}
