package lockcore_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
)

func TestLostLeaseIsReportedAndReleasedOnce(t *testing.T) {
	for name, c := range map[string]struct {
		replies replies
		cause   error
	}{
		"before Release": {replies{"Extend": {failure}}, lock.ErrExpired},
		"in Release":     {replies{"Release": {{err: lock.ErrStolen}}}, lock.ErrStolen},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScript(c.replies)
				l := s.open(t, s)
				lease := hold(t, l, lock.Options{})

				s.endOf(lease)
				assert.Equal(t, c.cause, lease.Release(t.Context()))

				time.Sleep(time.Minute)
				l.Close()
				assert.Equal(t, []lock.Event{lock.Lost{Key: "key", Fence: 7, Err: c.cause}}, s.events.All())
				assert.Equal(t, s.claimsOf("Acquire"), s.claimsOf("Release"))
			})
		})
	}
}

func TestFailedAcquireIsReleasedInTheBackground(t *testing.T) {
	for name, c := range map[string]struct {
		release   []reply
		downUntil time.Duration
		want      []time.Duration
	}{
		"once if it held the key":             {nil, 0, []time.Duration{0}},
		"twice if it can still be on its way": {[]reply{{err: lock.ErrExpired}}, 0, []time.Duration{0, lockcore.LateAcquire}},
		"until the store replies":             {[]reply{silence, silence, success}, 0, []time.Duration{0, 750 * ms, 1500 * ms}},
		"when the circuit breaker has closed": {nil, time.Minute, []time.Duration{time.Minute}},
		"for the TTL and a minute at most":    {nil, lock.DefaultTTL + time.Minute + ms, nil},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScript(replies{"Acquire": {failure}, "Release": c.release})
				s.downUntil = c.downUntil

				_, err := s.open(t, s).Acquire(t.Context(), "key", lock.Options{})
				require.ErrorIs(t, err, lock.ErrUnavailable)
				time.Sleep(time.Hour)
				assert.Equal(t, c.want, s.timesOf("Release"))
			})
		})
	}
}

func TestBackgroundReleasesAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(replies{"Acquire": {failure}, "Release": {{after: ms}}})
		l := s.open(t, s)
		for round := 1; round <= 2; round++ {
			for range 1100 {
				_, err := l.Acquire(t.Context(), "key", lock.Options{})
				require.ErrorIs(t, err, lock.ErrUnavailable)
			}
			time.Sleep(time.Second)
			require.Equal(t, round*1024, len(s.timesOf("Release")))
		}
	})
}

func TestAbandonedClaimThatCannotBeCheckedIsNotContention(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(replies{"Acquire": {failure, busy}, "Release": {failure}, "Holder": {failure}})
		l := s.open(t, s)
		for range 2 {
			_, err := l.Acquire(t.Context(), "key", lock.Options{})
			require.ErrorIs(t, err, lock.ErrUnavailable)
		}
	})
}
