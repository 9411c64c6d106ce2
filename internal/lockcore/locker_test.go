package lockcore_test

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/lockcore"
	"github.com/reqlock/reqlock/middleware/lock"
)

// slowStore is a back end that runs at most one acquire and one release at once.
// An acquire takes 1 ms. The TTLs in these tests are long, so it needs no renewal.
type slowStore struct {
	lockcore.Backend
	acquiring, releasing chan struct{}
	releaseTime          time.Duration
	hangs                bool
	unanswered           atomic.Pointer[lockcore.Claim] // the latest claim that hung
	holders              sync.Map
	attempts             atomic.Int64
}

func newSlowStore() *slowStore {
	return &slowStore{acquiring: make(chan struct{}, 1), releasing: make(chan struct{}, 1)}
}

func (s *slowStore) Acquire(ctx context.Context, c lockcore.Claim) (uint64, error) {
	if s.hangs {
		s.unanswered.Store(&c)
		<-ctx.Done()
		return 0, ctx.Err()
	}

	s.attempts.Add(1)
	s.acquiring <- struct{}{}
	_, held := s.holders.LoadOrStore(c.Key, c.Token)
	time.Sleep(time.Millisecond)
	<-s.acquiring
	if held {
		return 0, lock.ErrBusy
	}
	return 0, ctx.Err()
}

func (s *slowStore) Release(ctx context.Context, c lockcore.Claim) error {
	s.releasing <- struct{}{}
	time.Sleep(s.releaseTime)
	<-s.releasing
	if !s.holders.CompareAndDelete(c.Key, c.Token) {
		return lock.ErrExpired
	}
	return ctx.Err()
}

func (*slowStore) Wait(ctx context.Context, _ string, _ int, last time.Time) {
	base.Sleep(ctx, 40*time.Millisecond-time.Since(last))
}

func (s *slowStore) Holder(_ context.Context, key string) (string, error) {
	value, _ := s.holders.Load(key)
	token, _ := value.(string)
	return token, nil
}

func (*slowStore) Err() error { return nil }

func (s *slowStore) newLocker(t *testing.T) *lockcore.Locker {
	l := lockcore.New(s, lockcore.Config{Observer: func(context.Context, lock.Event) {}})
	t.Cleanup(l.Close)
	return l
}

func waitFor(d time.Duration) lock.Options { return lock.Options{TTL: time.Hour, Wait: d} }

func TestBurstOfDistinctKeysIsNotAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := newSlowStore()
		store.releaseTime = 2 * time.Millisecond
		l := store.newLocker(t)

		errs := make(chan error, 1000)
		for i := range cap(errs) {
			go func() {
				lease, err := l.Acquire(t.Context(), strconv.Itoa(i), waitFor(3*time.Second))
				if err == nil {
					err = lease.Release(t.Context())
				}
				errs <- err
			}()
		}
		for range cap(errs) {
			assert.NoError(t, <-errs)
		}
	})
}

func TestBurstOfReleasesIsNotAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := newSlowStore()
		store.releaseTime = 2 * time.Millisecond
		l, finish := store.newLocker(t), make(chan struct{})
		var wg sync.WaitGroup
		for i := range 500 {
			lease, err := l.Acquire(t.Context(), strconv.Itoa(i), waitFor(0))
			require.NoError(t, err)
			wg.Go(func() {
				<-finish
				assert.NoError(t, lease.Release(t.Context()))
			})
		}

		close(finish)
		wg.Wait()
	})
}

func TestOutageRejectsABurstWithinASecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := newSlowStore()
		store.hangs = true
		l, start := store.newLocker(t), time.Now()

		var wg sync.WaitGroup
		for i := range 500 {
			wg.Go(func() {
				_, err := l.Acquire(t.Context(), strconv.Itoa(i), waitFor(time.Minute))
				assert.ErrorIs(t, err, lock.ErrUnavailable)
				assert.NotErrorIs(t, err, lag.ErrOverloaded)
			})
		}
		wg.Wait()
		assert.Less(t, time.Since(start), time.Second)
	})
}

func TestContendersShareOneBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := newSlowStore()
		store.holders.Store("key", "another process")
		l := store.newLocker(t)

		var wg sync.WaitGroup
		for range 100 {
			wg.Go(func() {
				_, err := l.Acquire(t.Context(), "key", waitFor(25*time.Millisecond))
				assert.ErrorIs(t, err, lock.ErrBusy)
			})
			time.Sleep(10 * time.Millisecond)
		}
		wg.Wait()
		assert.LessOrEqual(t, store.attempts.Load(), int64(25+20), "one poll every 41 ms, and one final attempt every 51 ms")
	})
}

func TestReleaseAfterTheLastPollIsNoticed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := newSlowStore()
		store.holders.Store("key", "another process")
		time.AfterFunc(99*time.Millisecond, store.holders.Clear)
		lease, err := store.newLocker(t).Acquire(t.Context(), "key", waitFor(100*time.Millisecond))
		require.NoError(t, err)
		require.NoError(t, lease.Release(t.Context()))
	})
}

func TestInterruptDuringAReleaseReachesTheNextHolder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(replies{"Release": {{after: 100 * ms}}})
		s.holder = "another process"
		l := s.open(t, s)
		go hold(t, l, lock.Options{}).Release(t.Context())
		synctest.Wait()

		held, err := l.Interrupt(t.Context(), "key")
		require.NoError(t, err)
		require.True(t, held)
		require.Equal(t, []lockcore.Claim{{Key: "key", Token: s.holder}}, s.claimsOf("Interrupt"))
		time.Sleep(time.Second)
	})
}

func TestLateAcquireDoesNotRejectTheRetry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := newSlowStore()
		store.hangs = true
		l := store.newLocker(t)
		_, err := l.Acquire(t.Context(), "key", waitFor(0))
		require.ErrorIs(t, err, lock.ErrUnavailable)
		synctest.Wait() // the first clean-up overtakes the acquire
		store.hangs = false
		store.holders.Store("key", store.unanswered.Load().Token)

		lease, err := l.Acquire(t.Context(), "key", waitFor(0))
		require.NoError(t, err)
		require.NoError(t, lease.Release(t.Context()))
	})
}

func TestBackoffDoublesWithJitter(t *testing.T) {
	backoff := lockcore.Backoff{Min: 10, Max: 50}
	for attempts, want := range map[int][2]time.Duration{1: {10, 20}, 2: {20, 40}, 3: {25, 50}, 1000: {25, 50}} {
		delays := make([]time.Duration, 2000)
		for i := range delays {
			delays[i] = backoff.Delay(attempts)
		}
		assert.Equal(t, want, [2]time.Duration{slices.Min(delays), slices.Max(delays)}, "after %d attempts", attempts)
	}
}
