package lockcore_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/lock"
)

func TestSlowGrantShortensTheLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(replies{"Acquire": {{after: 492 * ms}}, "Extend": {silence}})
		assert.Equal(t, 493*ms, s.endOf(hold(t, s.open(t, s), lock.Options{TTL: 500 * ms})))
	})
}

func TestUnusableGrantIsReleased(t *testing.T) {
	for name, c := range map[string]struct {
		ttl           time.Duration
		cancel, close bool
		want          error
	}{
		"the lease has expired": {ttl: 500 * ms, want: lock.ErrUnavailable},
		"the caller has left":   {cancel: true, want: context.Canceled},
		"the Locker was closed": {close: true, want: lock.ErrUnavailable},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScript(replies{"Acquire": {{after: 494 * ms}}})
				l := s.open(t, s)
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				if c.cancel {
					time.AfterFunc(ms, cancel)
				}
				if c.close {
					time.AfterFunc(ms, l.Close)
				}

				_, err := l.Acquire(ctx, "key", lock.Options{TTL: c.ttl})
				require.ErrorIs(t, err, c.want)

				time.Sleep(time.Second)
				assert.Equal(t, s.claimsOf("Acquire"), s.claimsOf("Release"))
				assert.Empty(t, s.events.All())
			})
		})
	}
}

func TestSessionKeepsAClaimInItsQueue(t *testing.T) {
	for name, c := range map[string]struct {
		replies             replies
		want                error
		released, abandoned bool
	}{
		"until the grant":         {replies{"Acquire": {busy, success}}, nil, false, false},
		"until the wait ends":     {replies{"Acquire": {busy}}, lock.ErrBusy, true, false},
		"until an attempt fails":  {replies{"Acquire": {busy, failure}}, lock.ErrUnavailable, false, true},
		"until its release fails": {replies{"Acquire": {busy}, "Release": {failure}}, lock.ErrUnavailable, true, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScript(c.replies)
				_, err := s.open(t, sessionScript{s}).Acquire(t.Context(), "key", lock.Options{Wait: 150 * ms})
				require.ErrorIs(t, err, c.want)
				claims := s.claimsOf("Acquire")
				require.Len(t, claims, 2)
				assert.Equal(t, claims[0].Token, claims[1].Token)
				assert.Equal(t, c.released, slices.Contains(s.claimsOf("Release"), claims[1]), "released")
				assert.Equal(t, c.abandoned, slices.Contains(s.claimsOf("Abandon"), claims[1]), "abandoned")
			})
		})
	}
}

func TestSessionReplacesTheTTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(replies{"Extend": {failure}})
		assert.Equal(t, 2968*ms, s.endOf(hold(t, s.open(t, sessionScript{s}), lock.Options{TTL: time.Hour})))
		synctest.Wait()
		assert.Len(t, s.claimsOf("Abandon"), 1)
	})
}
