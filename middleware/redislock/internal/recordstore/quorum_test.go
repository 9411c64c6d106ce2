package recordstore_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestQuorumWaitsOnlyBrieflyForASilentMember(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Quorum).NewLink()
		locks, err := redislock.NewQuorum(link.Clients())
		require.NoError(t, err)
		defer locks.Close()
		link.To(0).Silence()
		defer link.Resume()

		start := time.Now()
		written, err := locks.Records().Write(t.Context(), records.ID{Key: "key", Name: "name"}, 1, "data", time.Minute)
		require.NoError(t, err)
		require.True(t, written)
		require.Equal(t, 20*time.Millisecond, time.Since(start))
	})
}
