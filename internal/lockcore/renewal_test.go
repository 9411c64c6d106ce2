package lockcore_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
)

func TestRenewalsDecideWhenALeaseEnds(t *testing.T) {
	lateLoss := reply{after: 2 * time.Second, err: lock.ErrStolen, arrived: true}
	for name, c := range map[string]struct {
		extend []reply
		end    time.Duration
		cause  error
	}{
		"every reply is slow":                  {[]reply{{after: 4 * time.Second}}, time.Minute, nil},
		"one connection is silent":             {[]reply{silence, success}, time.Minute, nil},
		"some renewals fail":                   {[]reply{failure, failure, success}, time.Minute, nil},
		"a later attempt has already replied":  {[]reply{lateLoss, success}, time.Minute, nil},
		"all renewals fail":                    {[]reply{failure}, validity, lock.ErrExpired},
		"a reply counts from its start":        {[]reply{{after: 6 * time.Second}, silence}, renewal + validity, lock.ErrExpired},
		"the reply would arrive after the end": {[]reply{{after: 7 * time.Second}, silence}, validity, lock.ErrExpired},
		"the key has another holder":           {[]reply{{after: ms, err: lock.ErrStolen}}, renewal + ms, lock.ErrStolen},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScript(replies{"Extend": c.extend})
				lease := hold(t, s.open(t, s), lock.Options{})
				assert.Equal(t, c.end, s.endOf(lease))
				assert.Equal(t, c.cause, context.Cause(lease.Context()))
				time.Sleep(lateLoss.after)
			})
		})
	}
}

// After a pause, a process can read a reply before its overdue timers fire.
func TestLateReplyDoesNotReviveALease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(replies{"Extend": {{after: validity - renewal, arrived: true}, failure}})
		lease := hold(t, s.open(t, s), lock.Options{})
		lockcore.DelayExpiry(lease, validity+ms)
		assert.Equal(t, validity+ms, s.endOf(lease))
	})
}

func TestLeasesRenewTogetherUntilTheirRelease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(nil)
		l := s.open(t, s)
		first := hold(t, l, lock.Options{})
		time.Sleep(10 * ms)
		_, err := l.Acquire(t.Context(), "second", lock.Options{})
		require.NoError(t, err)

		time.Sleep(renewal)
		require.NoError(t, first.Release(t.Context()))
		time.Sleep(renewal)
		assert.Equal(t, []time.Duration{renewal, renewal, 2 * renewal}, s.timesOf("Extend"))
	})
}

func TestFailedRenewalIsRepeatedAfterAPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(replies{"Extend": {failure}})
		s.endOf(hold(t, s.open(t, s), lock.Options{}))
		times := s.timesOf("Extend")
		require.Greater(t, len(times), 20)
		for i, at := range times[1:] {
			assert.InDelta(t, 200*ms, at-times[i], float64(100*ms))
		}
	})
}

func TestPatientRenewalEndsWithASuccessOrTheRelease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(replies{"Extend": {silence, failure, success, silence}})
		lease := hold(t, s.open(t, s), lock.Options{})
		time.Sleep(10 * time.Second)
		require.NoError(t, lease.Release(t.Context()))
		time.Sleep(time.Minute)
		calls := s.timesOf("Extend")
		assert.Equal(t, []time.Duration{calls[0], calls[3]}, s.timesOf("patient start"))
		assert.Equal(t, []time.Duration{calls[2], 10 * time.Second}, s.timesOf("patient end"))
	})
}

func TestShortLeaseSurvivesASilentConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(replies{"Extend": {silence, success}, "Interrupted": {silence}})
		assert.Equal(t, time.Minute, s.endOf(hold(t, s.open(t, s), lock.Options{TTL: 600 * ms, Work: "work"})))
	})
}

func TestHolderNoticesAnInterrupt(t *testing.T) {
	for name, c := range map[string]struct {
		options     lock.Options
		interrupted []reply
		end         time.Duration
	}{
		"after a renewal":           {lock.Options{}, nil, renewal},
		"sooner with Work":          {lock.Options{Work: "work"}, nil, 200 * ms},
		"sooner with Interrupt":     {lock.Options{Interrupt: true}, nil, 200 * ms},
		"not from a failed command": {lock.Options{Work: "work"}, []reply{failure, success}, 400 * ms},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScript(replies{"Interrupted": c.interrupted})
				s.stopAt = ms
				lease := hold(t, s.open(t, s), c.options)
				assert.Equal(t, c.end, s.endOf(lease))
				assert.Equal(t, lock.ErrInterrupted, context.Cause(lease.Context()))

				checks := s.timesOf("Interrupted")
				time.Sleep(time.Minute)
				assert.Equal(t, checks, s.timesOf("Interrupted"), "an interrupted holder needs no further checks")
				assert.NoError(t, lease.Release(t.Context()), "an interrupted holder keeps the key")
			})
		})
	}
}
