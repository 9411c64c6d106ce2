package join_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// unavailableLocker is a Locker whose back end does not respond.
type unavailableLocker struct{ lock.Locker }

func (l unavailableLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	select {
	case <-time.After(o.Wait + 500*time.Millisecond):
	case <-ctx.Done():
	}
	return nil, &lock.UnavailableError{Err: errors.New("down")}
}

func TestFollowersAreNotRejectedAsBusyInAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, wait := range []time.Duration{0, 300 * time.Millisecond} {
			p := setup{guard: []middleware.Option{middleware.WithWait(wait)}}
			s := serve(t, p)
			s.locks.Locker = unavailableLocker{s.locks.Locker}

			a := s.send(s.get("leader"))
			s.awaitViewers(1)
			b := s.send(s.get("f"))
			assert.Equal(t, 503, a.head().StatusCode)
			assert.Equal(t, 503, b.head().StatusCode, "wait %v", wait)
		}
	})
}

// slowLocker delays every Acquire.
type slowLocker struct{ lock.Locker }

func (l slowLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	time.Sleep(100 * time.Millisecond)
	return l.Locker.Acquire(ctx, key, o)
}

func TestFollowerWithZeroWaitJoinsDuringAcquire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := serve(t, setup{guard: []middleware.Option{middleware.WithWait(0)}})
		s.locks.Locker = slowLocker{s.locks.Locker}

		first := s.send(s.get("first"))
		s.awaitViewers(1)
		second := s.send(s.get("second"))
		s.awaitViewers(2)

		c := s.next()
		c.write("answer")
		c.end()
		assert.Equal(t, []string{"answer", "answer"}, readAll([]*visitor{first, second}))
	})
}

func TestFollowerSurvivesAStallOfRedis(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		all, links := servePodsInBubble(t, setup{}, 2)
		leader, follower, c := all.shareInBubble()
		c.write("before")
		follower.reads("before")
		go func() { _, _ = leader.rest() }()

		for _, link := range links {
			link.Silence()
			time.AfterFunc(2*time.Second, link.Resume)
		}
		chunks := sitetest.ChatChunks(5000)
		for part := range slices.Chunk(chunks, 100) {
			c.write(sitetest.Events(part))
		}
		c.end()
		assert.True(t, follower.whole() == sitetest.Events(chunks))
	})
}

// A leaderFinder calls found when Acquire finds an equal request in another process.
type leaderFinder struct {
	lock.Locker
	found func()
}

func (l leaderFinder) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	lease, err := l.Locker.Acquire(ctx, key, o)
	if _, same := errors.AsType[*lock.SameError](err); same {
		l.found()
	}
	return lease, err
}

func TestDuplicateReachesItsLeaderAfterAStall(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		all, links := servePodsInBubble(t, setup{guard: []middleware.Option{middleware.WithOutageWait(patience)}}, 2)
		first, second := all[0], all[1]
		second.locks.Locker = leaderFinder{second.locks.Locker, sync.OnceFunc(func() {
			links[1].Silence()
			time.AfterFunc(2*time.Second, links[1].Resume)
		})}

		leader, c := first.lead(first.get("leader"))
		c.write("answer")
		follower := second.send(second.get("follower"))
		follower.reads("answer")
		c.end()
		require.Equal(t, "answer", leader.whole())
	})
}

// A lateRecorder is unavailable until a fixed time.
type lateRecorder struct {
	middleware.Recorder
	until time.Time
}

func (rec lateRecorder) Replay(w http.ResponseWriter, r *http.Request, e middleware.Entry) error {
	if time.Now().Before(rec.until) {
		return lock.ErrUnavailable
	}
	return rec.Recorder.Replay(w, r, e)
}

func TestOutageBeforeTheLockDoesNotShortenTheWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const stall, wait = 2 * time.Second, 3 * time.Second
		locks := memlock.New()
		guard := httplock.New(locks, keyfuncs.Path, middleware.WithWait(wait), middleware.WithOutageWait(5*time.Second),
			middleware.WithJoin(join.New(nil)), middleware.WithReplay(lateRecorder{replay.New(nil, time.Hour), time.Now().Add(stall)}))
		holder, err := locks.Acquire(t.Context(), "/", lock.Options{})
		require.NoError(t, err)
		time.AfterFunc(stall+wait-500*time.Millisecond, func() { _ = holder.Release(t.Context()) })

		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
		r.Header.Set("Idempotency-Key", "k")
		guard(http.HandlerFunc(guardtest.Nothing)).ServeHTTP(w, r)
		require.Equal(t, http.StatusOK, w.Code)
	})
}
