package replay_test

import (
	"context"
	"io"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/stores/pending"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/replay"
)

func setMaxMemory(t *testing.T, server *redistest.Server, bytes string) {
	assert.NoError(t, server.Client().ConfigSet(t.Context(), "maxmemory", bytes).Err())
}

func TestResultReachesAFullRedisBeforeCloseReturns(t *testing.T) {
	t.Parallel()
	locks, server := openLocks(t)
	s := serve(t, setup{locks: locks, handler: func(w http.ResponseWriter, _ *http.Request) {
		setMaxMemory(t, server, "1")
		io.WriteString(w, "paid")
	}})
	require.Equal(t, "paid", s.get(key("k")).Text)
	setMaxMemory(t, server, "0")
	require.NoError(t, locks.Close())

	require.Empty(t, server.Keys("*:lock"))
	retry := serve(t, setup{locks: sitetest.OpenLocks(t, server), handler: counting()}).get(key("k"))
	require.Equal(t, "paid", retry.Text)
}

func TestCloseReportsAResultThatItGivesUp(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		locks := sitetest.OpenLinkedLocks(t, link)
		s := serve(t, setup{locks: locks, handler: func(w http.ResponseWriter, _ *http.Request) {
			link.Refuse()
			link.Cut()
			io.WriteString(w, "paid")
		}})

		require.Equal(t, "paid", s.get(key("k")).Text)
		require.NoError(t, locks.Close())
		require.Equal(t, "replay/result_lost", s.seen.Problems())
	})
}

// A failingStore cannot end claims until it has recovered.
type failingStore struct {
	records.Store
	recovered atomic.Bool
}

func (s *failingStore) Write(ctx context.Context, id records.ID, fence uint64, data string, keep time.Duration) (bool, error) {
	if !s.recovered.Load() {
		return false, lock.ErrUnavailable
	}
	return s.Store.Write(ctx, id, fence, data, keep)
}

func (s *failingStore) Drop(ctx context.Context, id records.ID, fence uint64) error {
	if !s.recovered.Load() {
		return lock.ErrUnavailable
	}
	return s.Store.Drop(ctx, id, fence)
}

func TestRetryIsInProgressWhileTheResultIsPending(t *testing.T) {
	t.Parallel()
	for status, runs := range map[int]int{http.StatusCreated: 1, http.StatusBadGateway: 2} {
		t.Run(http.StatusText(status), func(t *testing.T) {
			locks, _ := openLocks(t)
			store := &failingStore{Store: locks.Records()}
			defer store.recovered.Store(true)
			s := serve(t, setup{
				locks: locks, recorder: replay.NewWithStore(store, time.Minute),
				handler: func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) },
			})

			require.Equal(t, status, s.get(key("k")).StatusCode)
			requireDenied(t, s.get(key("k")), http.StatusConflict, middleware.InProgress, false)

			store.recovered.Store(true)
			s.free()
			require.Equal(t, status, s.get(key("k")).StatusCode)
			s.requireRuns(runs)
		})
	}
}

// Without preset.DoubleClick, such a record is only a cache.
func TestPendingUnkeyedRecordDoesNotKeepTheKey(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		locks := sitetest.OpenLinkedLocks(t, bubble.NewStore(t, bubble.Single).NewLink())
		store := &failingStore{Store: locks.Records()}
		s := serve(t, setup{locks: locks, recorder: replay.NewWithStore(store, time.Minute, replay.WithUnkeyed(time.Minute)), handler: counting()})

		require.Equal(t, http.StatusOK, s.get().StatusCode)
		assert.NoError(t, lock.Do(t.Context(), locks, "u", lock.Options{}, func(context.Context) error { return nil }))

		store.recovered.Store(true)
		time.Sleep(patience)
		assert.True(t, s.get().replayed(), "the record was pending")
	})
}

// An unreadableStore fails all look-ups while it is down.
type unreadableStore struct {
	records.Store
	down atomic.Bool
}

func (s *unreadableStore) Get(ctx context.Context, id records.ID) (*records.Record, error) {
	if s.down.Load() {
		return nil, lock.ErrUnavailable
	}
	return s.Store.Get(ctx, id)
}

// After an outage, the pod that has the result can reconnect later than the pod that gets the retry.
func TestRetryAfterAFailedLookUpWaitsForALateResult(t *testing.T) {
	t.Parallel()
	locks, _ := openLocks(t)
	store := &unreadableStore{Store: locks.Records()}
	other := serve(t, setup{locks: locks, recorder: replay.NewWithStore(store, time.Minute), handler: counting()})
	store.down.Store(true)
	requireDenied(t, other.get(key("k")), http.StatusServiceUnavailable, middleware.Unavailable, false)
	store.down.Store(false)

	retry := make(chan answer, 1)
	serve(t, setup{locks: locks, handler: func(_ http.ResponseWriter, r *http.Request) {
		lease, _ := lock.From(r.Context())
		assert.NoError(t, lease.Release(t.Context())) // leaves a claim without a holder
		retry <- other.send(key("k"))
	}}).send(key("k"))
	require.Len(t, retry, 1, "runs of the handler")
	requireDenied(t, <-retry, http.StatusConflict, middleware.InProgress, false)
}

// A new result could not be queued if its write failed, so the handler must not run.
func TestBacklogOfPendingWritesRejectsNewClaims(t *testing.T) {
	t.Parallel()
	locks, _ := openLocks(t)
	store := struct {
		records.Store
		*pending.Owner
	}{locks.Records(), new(pending.Owner)}
	s := serve(t, setup{locks: locks, recorder: replay.NewWithStore(store, time.Minute), handler: counting()})
	s.get(key("old"))

	recovered, stored := make(chan struct{}), make(chan error, 1)
	pending.Of(store).Add(pending.Write{
		Size: 64 << 20,
		Try:  func() error { <-recovered; return nil },
		Done: func(err error) { stored <- err },
	})
	rejected, retry := s.send(key("new")), s.send(key("old"))
	close(recovered)
	requireDenied(t, rejected, http.StatusServiceUnavailable, middleware.Unavailable, false)
	require.True(t, retry.replayed(), "a replay needs no claim")
	s.requireRuns(1)

	require.NoError(t, <-stored)
	require.Equal(t, "run 2 of ", s.get(key("new")).Text, "the rejection must leave no claim")
}
