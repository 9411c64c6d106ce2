package preset_test

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// The duplicate gets the key after seven seconds, and then waits for the record store.
func TestDoubleClickDuringAnOutage(t *testing.T) {
	for name, tt := range map[string]struct {
		outageEnds  time.Duration
		status      int
		shouldRetry string
	}{
		"within the window": {8500 * time.Millisecond, http.StatusOK, ""},
		"beyond the window": {11 * time.Second, http.StatusServiceUnavailable, "false"},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				link := bubble.NewStore(t, bubble.Single).NewLink()
				config := withdrawals
				config.Store = sitetest.OpenLinkedLocks(t, link)
				lockers := bubbleLockers["redislock"](t)
				b := startBank(t, routers["httplock"], lockers, config)
				b.pods = append(b.pods, httplock.New(lockers[1], config.Resource)(http.HandlerFunc(b.withdraw)))

				time.AfterFunc(7*time.Second, link.Silence)
				time.AfterFunc(tt.outageEnds, link.Resume)
				b.begin(0, "300ms")
				b.begin(2, "7s") // has a plain guard, because a pending record would keep the key

				duplicate := b.click(1, "300ms")
				assert.Equal(t, tt.status, duplicate.Code)
				assert.Empty(t, duplicate.Header().Get("Retry-After"), "a retry after the window would debit again")
				assert.Equal(t, tt.shouldRetry, duplicate.Header().Get("X-Should-Retry"))
				assert.EqualValues(t, 2, b.debits.Load())
				assert.Equal(t, "debit 3", b.click(1, "5").Body.String())
			})
		})
	}
}

func TestDoubleClickWithAnIdempotencyKeyCanWaitBeyondTheWindow(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		config := withdrawals
		config.Window = time.Second
		config.Store = sitetest.OpenLinkedLocks(t, link)
		b := startBank(t, routers["httplock"], bubbleLockers["redislock"](t), config)

		link.Silence()
		time.AfterFunc(3*time.Second, link.Resume)
		assert.Equal(t, "debit 1", b.click(0, "5", sitetest.Set("Idempotency-Key", "k")).Body.String())
	})
}

func TestDoubleClickDebitsNothingWithoutItsRecords(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		config := withdrawals
		config.Store = sitetest.OpenLinkedLocks(t, link)
		b := startBank(t, routers["httplock"], bubbleLockers["redislock"](t), config)

		link.Silence()
		defer link.Resume()
		assert.Equal(t, http.StatusServiceUnavailable, b.click(0, "5").Code)
		assert.Zero(t, b.debits.Load())
	})
}

// Only the first pod loses the record store, so the second pod could overtake the record.
func TestDoubleClickKeepsItsKeyUntilTheRecordIsStored(t *testing.T) {
	for _, tt := range []struct{ ownRecorder, outerGuard, fallback bool }{
		{},
		{ownRecorder: true},
		{outerGuard: true},
		{fallback: true},
	} {
		bubble.Test(t, func(t *testing.T) {
			store := bubble.NewStore(t, bubble.Single)
			links := []*bubble.Link{store.NewLink(), store.NewLink()}

			b := new(bank)
			for i, locks := range bubbleLockers["redsynclock"](t) {
				config := withdrawals
				config.Store = sitetest.OpenLinkedLocks(t, links[i])
				var opts []middleware.Option
				if tt.ownRecorder {
					opts = append(opts, withOwnRecorder(t, config.Store, replay.WithUnkeyed(10*time.Second), replay.WithPrivate()))
					config.Store = nil
				}
				if tt.fallback {
					opts = append(opts, middleware.WithFallback(memlock.New()))
				}

				guard, err := preset.DoubleClick(locks, config, opts...)
				require.NoError(t, err)
				pod := routers["httplock"](guard, b.withdraw)
				if tt.outerGuard {
					pod = httplock.New(locks, config.Resource, middleware.WithWait(9*time.Second), middleware.WithDetach(time.Minute))(pod)
				}
				b.pods = append(b.pods, pod)
			}

			first := b.begin(0, "300ms")
			links[0].Silence()
			time.AfterFunc(3*time.Second, links[0].Resume)

			assert.Equal(t, "debit 1", b.click(1, "300ms").Body.String(), "%+v", tt)
			assert.Equal(t, "debit 1", (<-first).Body.String(), "%+v", tt)
		})
	}
}

func TestDoubleClickRunsOnTheFallbackAfterTheWindow(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		config := withdrawals
		config.Window = time.Second // shorter than the wait for the outage
		guard, err := preset.DoubleClick(sitetest.OpenLinkedLocks(t, link), config, middleware.WithFallback(memlock.New()))
		require.NoError(t, err)
		b := new(bank)
		b.pods = append(b.pods, routers["httplock"](guard, b.withdraw))

		link.Silence()
		defer link.Resume()
		start := time.Now()
		assert.Equal(t, "debit 1", b.click(0, "5").Body.String())
		assert.Greater(t, time.Since(start), config.Window)
	})
}
