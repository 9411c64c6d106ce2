package lockcore_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A renewingStore replies to the nth renewal after delay(n), counted from 0.
type renewingStore struct {
	*slowStore
	delay    func(n int64) time.Duration
	renewals atomic.Int64
}

func (s *renewingStore) Extend(ctx context.Context, _ lockcore.Claim) error {
	base.Sleep(ctx, s.delay(s.renewals.Add(1)-1))
	return ctx.Err()
}

func (*renewingStore) Interrupted(context.Context, lockcore.Claim) (bool, error) { return false, nil }

func TestRenewalHasUntilItsLeaseEnds(t *testing.T) {
	const never, ttl = time.Hour, lock.DefaultTTL
	first := func(first, others time.Duration) func(int64) time.Duration {
		return func(n int64) time.Duration {
			if n == 0 {
				return first
			}
			return others
		}
	}
	for name, c := range map[string]struct {
		delay func(int64) time.Duration
		lasts time.Duration
	}{
		"every reply is slow":           {first(4*time.Second, 4*time.Second), time.Minute},
		"one connection is silent":      {first(never, 0), time.Minute},
		"a reply counts from its start": {first(6*time.Second, never), ttl/3 + ttl},
		"the reply follows the end":     {first(7*time.Second, never), ttl},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := lockcore.New(&renewingStore{slowStore: newSlowStore(), delay: c.delay}, lockcore.Config{Observer: func(context.Context, lock.Event) {}})
				defer l.Close()
				start := time.Now()
				lease, err := l.Acquire(t.Context(), "key", lock.Options{})
				require.NoError(t, err)
				base.Sleep(lease.Context(), time.Minute)
				require.WithinRange(t, time.Now(), start.Add(c.lasts-200*time.Millisecond), start.Add(c.lasts+time.Millisecond))
			})
		})
	}
}

// A muteStore grants the first claim, but then replies only to further acquires.
type muteStore struct{ *slowStore }

var errMute = errors.New("no reply")

func (s muteStore) Acquire(ctx context.Context, c lockcore.Claim) (uint64, error) {
	if _, err := s.slowStore.Acquire(ctx, c); err != nil {
		return 0, err
	}
	return 0, errMute
}

func (muteStore) Release(context.Context, lockcore.Claim) error  { return errMute }
func (muteStore) Holder(context.Context, string) (string, error) { return "", errMute }

func TestAbandonedClaimThatCannotBeCheckedIsNotContention(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := lockcore.New(muteStore{newSlowStore()}, lockcore.Config{})
		defer l.Close()
		for range 2 {
			_, err := l.Acquire(t.Context(), "key", lock.Options{})
			require.ErrorIs(t, err, lock.ErrUnavailable)
		}
	})
}
