package preset_test

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestVerifiedDeliveryWithoutItsEventIDWarnsOnce(t *testing.T) {
	const otherField = `{"event_id": "evt_1"}`
	var seen guardtest.Events
	pod := webhookPod(t, memlock.New(), "pay", counting(), middleware.WithObserver(seen.Observe))

	unsigned := func(r *http.Request) { r.Header.Del("Signature") }
	require.Equal(t, http.StatusUnauthorized, deliver(pod, otherField, unsigned).Code)
	require.Equal(t, http.StatusOK, deliver(pod, event).Code)
	require.Empty(t, seen.Problems())

	require.Equal(t, http.StatusBadRequest, deliver(pod, otherField).Code)
	require.Equal(t, http.StatusBadRequest, deliver(pod, "not JSON").Code)
	assert.Equal(t, "guard/no_event_id guard/no_event_id", seen.Problems())

	warnings := guardtest.Of[lock.Degraded](&seen)
	require.Len(t, warnings, 1)
	assert.ErrorContains(t, warnings[0].Err, "WebhookConfig.EventID")
	assert.ErrorContains(t, warnings[0].Err, `"id": missing`)
}
