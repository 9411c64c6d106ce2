package quotastore_test

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/reservationstest"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// Package redislock checks the other obligations on a real server.
func TestReservationsAndWindowsEndOnTime(t *testing.T) {
	reservationstest.RunTimed(t, bubble.Test, func(t *testing.T) reservationstest.Opened {
		locks, err := redislock.New(bubble.NewStore(t, bubble.Single).NewLink().Client())
		require.NoError(t, err)
		t.Cleanup(func() { assert.NoError(t, locks.Close()) })
		return reservationstest.Opened{Store: locks.Reservations(), Peer: locks.Reservations()}
	})
}
