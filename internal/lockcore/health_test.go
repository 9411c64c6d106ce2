package lockcore_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/lock"
)

func TestBreakerIsOpenWhileTheProbeFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var events guardtest.Events
		down, probes := errors.New("down"), make(chan error)
		health := lockcore.NewHealth("server", events.Observe, time.Second, func(context.Context) error { return <-probes })
		defer health.Close()
		afterProbe := func(result error) error {
			probes <- result
			synctest.Wait()
			return health.Err()
		}

		health.Failed(t.Context(), down)
		health.Succeeded(t.Context())
		assert.NoError(t, afterProbe(down), "a server that answers other calls is only slow")
		health.Failed(t.Context(), down)
		assert.NoError(t, health.Err())
		assert.Equal(t, down, afterProbe(down))
		health.Succeeded(t.Context())
		assert.NoError(t, health.Err(), "the release of a successful acquire must not be rejected")
		assert.NoError(t, afterProbe(nil))

		time.Sleep(time.Minute)
		assert.Equal(t, []lock.Event{
			lock.BackendFailed{Err: down},
			lock.BackendRecovered{Backend: "server", After: 1100 * time.Millisecond},
		}, events.All())
	})
}

func TestOverloadNeitherStartsNorEndsAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var events guardtest.Events
		down, overloaded := errors.New("down"), fmt.Errorf("server: %w", lag.ErrOverloaded)
		health := lockcore.NewHealth("server", events.Observe, time.Second, func(context.Context) error { return overloaded })
		defer health.Close()

		health.Failed(t.Context(), overloaded)
		time.Sleep(time.Minute)
		assert.Empty(t, events.All())

		health.Failed(t.Context(), down)
		time.Sleep(time.Minute)
		assert.NoError(t, health.Err(), "an overloaded probe must not open the breaker")
		assert.Equal(t, []lock.Event{lock.BackendFailed{Err: down}}, events.All())
	})
}
