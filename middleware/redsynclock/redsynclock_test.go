package redsynclock_test

import (
	"context"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

func TestConstructorsReportAllProblems(t *testing.T) {
	t.Parallel()
	_, err := redsynclock.New((*redis.Client)(nil), nil, redsynclock.WithPrefix("{"), redsynclock.WithObserver(nil),
		redsynclock.WithBackoff(10, time.Second), redsynclock.WithBackoff(time.Minute, time.Second), redsynclock.WithTimeout(0))
	for _, want := range []string{"client is nil", "option 1 of 6", "WithTimeout(0s)", "brace", "observer is nil", "(10ns, 1s)", "(1m0s, 1s)"} {
		assert.ErrorContains(t, err, want)
	}

	_, err = redsynclock.NewQuorum(nil)
	assert.ErrorContains(t, err, "at least 3")

	addr := miniredis.RunT(t).Addr()
	_, err = redsynclock.NewQuorum(append(dial(t, addr, addr), nil))
	assert.ErrorContains(t, err, addr+" more than once")
	assert.ErrorContains(t, err, "client 3 of 3 is nil")
}

func TestFenceFollowsTheServerClockAndNeverFalls(t *testing.T) {
	t.Parallel()
	srv := miniredis.RunT(t)
	l := open(t, dial(t, srv.Addr()))
	const now = 1_800_000_000_000_042
	for _, step := range []struct{ clock, fence int64 }{{now, now}, {now, now + 1}, {now - 1e6, now + 2}, {now + 50, now + 50}} {
		srv.SetTime(time.UnixMicro(step.clock))
		lease := hold(t, l, "key")
		assert.EqualValues(t, step.fence, lease.Fence())
		require.NoError(t, lease.Release(t.Context()))
	}
}

func TestSingleRedisGrantsNoLockWithoutAccessToTheFence(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t, "user app on >secret ~"+prefix+"key +@all")
	l := open(t, dialWith(t, &redis.Options{Addr: srv.Addr(), Username: "app", Password: "secret"}))

	_, err := l.Acquire(t.Context(), "key", lock.Options{})
	require.ErrorIs(t, err, lock.ErrUnavailable)
	assert.ErrorContains(t, err, "NOPERM")
}

// documentedUser returns the manual's line of redis.conf for a user that only takes locks.
func documentedUser(t *testing.T) string {
	page, err := os.ReadFile("../../docs/operation/redis.md")
	require.NoError(t, err)
	_, rest, found := strings.Cut(string(page), "`redsynclock` needs only:\n\n```text\n")
	require.True(t, found)
	line, _, _ := strings.Cut(rest, "\n")
	return line
}

func TestOwnRedisKeysExpireAndBlockNoMutex(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t, documentedUser(t))
	client := redis.NewClient(&redis.Options{Addr: srv.Addr(), Username: "reqlock", Password: "secret"})
	defer client.Close()
	var events guardtest.Events
	clients := []redis.UniversalClient{client}
	l, peer := open(t, clients, redsynclock.WithObserver(events.Observe)), open(t, clients)
	lease := hold(t, l, "key")
	_, err := peer.Interrupt(t.Context(), "key")
	require.NoError(t, err)
	require.NoError(t, lease.Release(t.Context()))

	names := srv.Keys("*")
	require.Len(t, names, 2, "the fence and the interrupt marker")
	for _, name := range names {
		assert.Positive(t, srv.Client().PTTL(t.Context(), name).Val(), name)
		_, err := l.Acquire(t.Context(), strings.TrimPrefix(name, prefix), lock.Options{})
		assert.NoError(t, err, name)
	}
	assert.Empty(t, events.All())
}

func TestInterruptLeavesNoMarkerForAMutexWithoutTTL(t *testing.T) {
	t.Parallel()
	srv := miniredis.RunT(t)
	require.NoError(t, srv.Set(prefix+"key", "another library's token"))
	_, err := open(t, dial(t, srv.Addr())).Interrupt(t.Context(), "key")
	require.NoError(t, err)
	assert.Equal(t, []string{prefix + "key"}, srv.Keys())
}

func TestCloseEndsLeasesAndWaits(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	var events guardtest.Events
	l := open(t, dial(t, srv.Addr()), redsynclock.WithObserver(events.Observe), redsynclock.WithBackoff(time.Hour, time.Hour))
	lease := hold(t, l, "local")
	hold(t, open(t, dial(t, srv.Addr())), "remote")

	errs := make(chan error)
	for _, key := range []string{"local", "remote"} {
		go func() {
			_, err := l.Acquire(t.Context(), key, lock.Options{Wait: time.Hour, Work: "work"})
			errs <- err
		}()
		require.EventuallyWithT(t, func(c *assert.CollectT) {
			_, err := l.Acquire(t.Context(), key, lock.Options{Work: "work"})
			assert.ErrorAs(c, err, new(*lock.SameError))
		}, patience, time.Millisecond)
	}

	require.NoError(t, l.Close())
	assert.ErrorIs(t, <-errs, lock.ErrUnavailable)
	assert.ErrorIs(t, <-errs, lock.ErrUnavailable)
	cause := context.Cause(lease.Context())
	assert.ErrorIs(t, cause, lock.ErrExpired)
	assert.ErrorContains(t, cause, "the Locker was closed")
	assert.Equal(t, []lock.Event{lock.Lost{Key: "local", Fence: lease.Fence(), Err: cause}}, events.All())
	assert.NotEmpty(t, srv.Keys(prefix+"local"), "the holder may still be running")

	_, err := l.Acquire(t.Context(), "other", lock.Options{})
	assert.ErrorIs(t, err, lock.ErrUnavailable)
}

func TestInterruptSparesNewerAndEqualHoldersInOtherProcesses(t *testing.T) {
	t.Parallel()
	srv := redistest.Start(t)
	l, peer := open(t, dial(t, srv.Addr())), open(t, dial(t, srv.Addr()))
	_, err := peer.Acquire(t.Context(), "key", lock.Options{Work: "new", Interrupt: true})
	require.NoError(t, err)

	_, err = l.Acquire(t.Context(), "key", lock.Options{Wait: patience, Work: "old", Interrupt: true, Since: time.Now().Add(-time.Minute)})
	assert.ErrorIs(t, err, lock.ErrInterrupted)
	_, err = l.Acquire(t.Context(), "key", lock.Options{Wait: 50 * time.Millisecond, Work: "new", Interrupt: true})
	assert.ErrorIs(t, err, lock.ErrBusy)
	assert.Empty(t, srv.Keys("*interrupt"))
}
