package docstest_test

import (
	"context"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// This file runs the code of docs/guides/jobs.md.

const shipRequest = "POST /orders/042/ship"

func TestJobsRunOneAfterAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		reindex := func(context.Context) error {
			time.Sleep(time.Second)
			return nil
		}
		start := time.Now()

		var pods sync.WaitGroup
		for range 3 {
			pods.Go(func() { assert.NoError(t, reindexJob(t.Context(), locks, reindex)) })
		}
		pods.Wait()
		assert.Equal(t, 3*time.Second, time.Since(start))
	})
}

func TestJobFinishesAfterSIGTERM(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var index twoWrites
		assert.NoError(t, reindexJob(cancelledBetweenWrites(t), memlock.New(), index.run))
		index.assertRuns(t, 1)
	})
}

// A job sends its mail, and then meets an outage in an inner call. The outer call returns the same
// error as if the job had never started, so only the job's own variable prevents a second mail.
func TestJobThatHasStartedCanReturnErrUnavailable(t *testing.T) {
	type work = func(context.Context) error
	calls := map[string]func(context.Context, lock.Locker, string, work) error{
		"lock.Do": func(ctx context.Context, locks lock.Locker, key string, fn work) error {
			return lock.Do(ctx, locks, key, lock.Options{}, fn)
		},
		"lock.DoAll": func(ctx context.Context, locks lock.Locker, key string, fn work) error {
			return lock.DoAll(ctx, locks, []string{key}, lock.Options{}, fn)
		},
		"once.Do": func(ctx context.Context, locks lock.Locker, id string, fn work) error {
			runner, err := once.New(locks, "mails", time.Hour)
			if err != nil {
				return err
			}
			_, _, err = once.Do(ctx, runner, id, func(ctx context.Context) (int, error) { return 0, fn(ctx) })
			return err
		},
	}

	for name, do := range calls {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				link := bubble.NewStore(t, bubble.Single).NewLink()
				locks, err := redsynclock.New(link.Client(), redsynclock.WithObserver(ignoreEvent))
				require.NoError(t, err)
				t.Cleanup(func() { _ = locks.Close() }) // Close can fail during an outage.

				mails := 0
				runJob := func() (started bool, err error) {
					err = do(t.Context(), locks, "job:mail", func(ctx context.Context) error {
						started = true
						mails++
						link.Silence()
						return do(ctx, locks, "order:42", func(context.Context) error { return nil })
					})
					return started, err
				}

				for _, wantStarted := range []bool{true, false} { // The second job meets the outage first.
					started, err := runJob()
					assert.ErrorIs(t, err, lock.ErrUnavailable)
					assert.Equal(t, wantStarted, started)
				}
				assert.Equal(t, 1, mails)
			})
		})
	}
}

func TestWorkThatHangsFreesItsKeyAtTheLimit(t *testing.T) {
	hang := func(ctx context.Context) error {
		select {
		case <-ctx.Done():
		case <-time.After(24 * time.Hour): // ends the test if a sample has no limit
		}
		return ctx.Err()
	}

	for _, tt := range []struct {
		key   string
		limit time.Duration
		start func(lock.Locker, *sync.WaitGroup)
	}{
		{"job:reindex", time.Hour, func(locks lock.Locker, background *sync.WaitGroup) {
			background.Go(func() { _ = reindexJob(context.Background(), locks, hang) })
		}},
		{"export:ann", time.Hour, func(locks lock.Locker, background *sync.WaitGroup) {
			call(startExport(locks, background, "ann", hang), "POST /exports")
		}},
	} {
		t.Run(tt.key, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				locks := memlock.New()
				var background sync.WaitGroup
				defer background.Wait()

				start := time.Now()
				tt.start(locks, &background)
				synctest.Wait() // The work now holds the key.

				lease, err := locks.Acquire(t.Context(), tt.key, lock.Options{Wait: 2 * tt.limit})
				require.NoError(t, err)
				assert.Equal(t, tt.limit, time.Since(start))
				assert.NoError(t, lease.Release(t.Context()))
			})
		})
	}
}

func TestRetryAfterADisconnectShipsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var parcel twoWrites
		s := &shop{locks: memlock.New()}
		s.sendParcel = func(ctx context.Context, _ int64) error { return parcel.runUnlessDone(ctx) }
		route := shipRoute(s.locks, func(_ http.ResponseWriter, r *http.Request) { _ = s.ship(r.Context(), 42) })

		disconnectAndRetry(t, route, shipRequest)
		parcel.assertRuns(t, 1)
	})
}

func TestSIGTERMStopsTheNightlyJobBetweenOrders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var parcels twoWrites
		s := &shop{locks: memlock.New()}
		s.sendParcel = func(ctx context.Context, _ int64) error { return parcels.run(ctx) }

		assert.ErrorIs(t, s.shipNightly(cancelledBetweenWrites(t), []int64{1, 2}), context.Canceled)
		parcels.assertRuns(t, 1)
	})
}

func TestHandlerAndJobLockTheSameKey(t *testing.T) {
	server := redistest.Start(t)
	otherPod := sitetest.OpenLocks(t, server)
	s := &shop{locks: sitetest.OpenLocks(t, server)}
	s.sendParcel = func(context.Context, int64) error {
		_, err := otherPod.Acquire(t.Context(), "order:42", lock.Options{})
		assert.ErrorIs(t, err, lock.ErrBusy)
		return nil
	}
	route := shipRoute(s.locks, func(w http.ResponseWriter, r *http.Request) {
		assert.NoError(t, s.ship(r.Context(), 42))
		writeKey(w, r)
	})

	assert.Equal(t, "order:42", call(route, shipRequest).Body.String())
	assert.NoError(t, s.ship(t.Context(), 42))
}

func TestJobBuildsTheKeyOfAChat(t *testing.T) {
	session := keyfuncs.Join(keyfuncs.Const("chat"), keyfuncs.PathValue("chat"))
	guard, err := preset.Chat(memlock.New(), preset.ChatConfig{User: keyfuncs.Header("X-User-ID"), Session: session})
	require.NoError(t, err)
	mux := http.NewServeMux()
	mux.Handle("POST /chats/{chat}", httplock.Wrap(guard)(http.HandlerFunc(writeKey)))

	key := chatKey("sso:ann", "urn:chat:7")
	assert.Equal(t, key, call(mux, "POST /chats/urn:chat:7", sitetest.Set("X-User-ID", "sso:ann")).Body.String())
}

func TestExportRefusesASecondStartUntilItEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var export twoWrites
		var background sync.WaitGroup
		start := startExport(memlock.New(), &background, "ann", export.run)

		assert.Equal(t, http.StatusAccepted, call(start, "POST /exports", sitetest.Context(cancelledBetweenWrites(t))).Code)
		assert.Equal(t, http.StatusConflict, call(start, "POST /exports").Code)
		background.Wait()
		export.assertRuns(t, 1)

		assert.Equal(t, http.StatusAccepted, call(start, "POST /exports").Code)
		background.Wait()
		export.assertRuns(t, 2)
	})
}

func TestWorkerRunsOnOnePodAndMovesOn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		var running [2]atomic.Bool
		startPod := func(ctx context.Context, pod int) {
			go runOnOnePod(ctx, locks, func(ctx context.Context) error {
				running[pod].Store(true)
				defer running[pod].Store(false)
				<-ctx.Done()
				return ctx.Err()
			})
			synctest.Wait()
		}
		first, stopFirst := context.WithCancel(t.Context())
		defer stopFirst()

		startPod(first, 0)
		startPod(t.Context(), 1)
		time.Sleep(time.Minute)
		assert.True(t, running[0].Load())
		assert.False(t, running[1].Load())

		stopFirst()
		synctest.Sleep(time.Second)
		assert.False(t, running[0].Load())
		assert.True(t, running[1].Load())
	})
}
