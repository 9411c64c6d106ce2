package middleware_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/resume"
	"github.com/reqlock/reqlock/middleware/slots"
)

// newStopGuard returns a guard whose key is the same for all callers. store can differ from locks.
func newStopGuard(t *testing.T, locks, store lock.Locker, opts ...middleware.Option) *middleware.Guard {
	log, err := resume.For(store)
	require.NoError(t, err)
	opts = append([]middleware.Option{middleware.WithResume(log, keyfuncs.Header("X-User")), middleware.WithObserver(new(guardtest.Events).Observe)}, opts...)
	g, err := middleware.NewGuard(locks, keyfuncs.Const("c"), opts...)
	require.NoError(t, err)
	return g
}

func sendStop(g *middleware.Guard, user, query string) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/stop?"+query, nil)
	r.Header.Set("X-User", user)
	g.Stop(w, r)
	return w
}

// sendMessage returns the status of a message of ann. The handler calls run.
func sendMessage(g *middleware.Guard, name string, run func(context.Context)) int {
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
	r.Header = http.Header{"X-User": {"ann"}, "Idempotency-Key": {name}}
	g.Serve(w, r, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { run(r.Context()) }))
	return w.Code
}

func doNothing(context.Context) {}

func TestStopWithAnInvalidNameOrAnotherCallerStopsNothing(t *testing.T) {
	locks := memlock.New()
	g := newStopGuard(t, locks, locks)

	assert.Equal(t, http.StatusOK, sendMessage(g, "m", func(ctx context.Context) {
		for _, query := range []string{"message", "message=", "message=m&message=m", "message=%zz", "message=a+b", "message=%C3%A4", "message=" + strings.Repeat("m", 256)} {
			w := sendStop(g, "ann", query)
			assert.Equal(t, http.StatusBadRequest, w.Code, query)
			assert.Contains(t, w.Body.String(), middleware.BadIdempotencyKey, query)
		}
		assert.JSONEq(t, `{"stopped":false}`, sendStop(g, "ann", "message=m;x").Body.String())
		assert.JSONEq(t, `{"stopped":false}`, sendStop(g, "bob", "message=m").Body.String())
		assert.NoError(t, ctx.Err())
	}))

	assert.Equal(t, http.StatusOK, sendMessage(g, "m", doNothing))
}

func TestNamedStopWithoutResumeWarns(t *testing.T) {
	var seen guardtest.Events
	g, err := middleware.NewGuard(memlock.New(), keyfuncs.Const("c"), middleware.WithObserver(seen.Observe))
	require.NoError(t, err)
	assert.Equal(t, http.StatusOK, sendMessage(g, "m", func(ctx context.Context) {
		assert.JSONEq(t, `{"stopped":false}`, sendStop(g, "ann", "message=m").Body.String())
		assert.NoError(t, ctx.Err())
	}))
	assert.ErrorContains(t, guardtest.Await[lock.Degraded](t, &seen).Err, "stop_without_resume")
}

func TestNamedStopWithJoinButNoReplayWarns(t *testing.T) {
	var seen guardtest.Events
	locks := memlock.New()
	sharer, err := join.For(locks)
	require.NoError(t, err)
	g := newStopGuard(t, locks, locks, middleware.WithJoin(sharer), middleware.WithObserver(seen.Observe))
	sendMessage(g, "m", func(ctx context.Context) {
		assert.JSONEq(t, `{"stopped":true}`, sendStop(g, "ann", "message=m").Body.String())
	})
	assert.Contains(t, fmt.Sprint(guardtest.Of[lock.Degraded](&seen)), "stop_without_replay")
}

func TestStopExpiresUnlessItsMessageIsWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		g := newStopGuard(t, locks, locks, middleware.WithWait(time.Hour))
		sendStop(g, "ann", "message=early")
		time.Sleep(59 * time.Second)
		assert.Equal(t, http.StatusConflict, sendMessage(g, "early", doNothing))

		waiting := make(chan int, 1)
		sendMessage(g, "long", func(context.Context) {
			go func() { waiting <- sendMessage(g, "waiting", doNothing) }()
			time.Sleep(10 * time.Minute)
			sendStop(g, "ann", "message=waiting")
			time.Sleep(10 * time.Minute)
		})
		assert.Equal(t, http.StatusConflict, <-waiting)
		assert.Equal(t, http.StatusOK, sendMessage(g, "early", doNothing))
	})
}

// The names and values are format 1 of named Stops.
func TestStoredStopsAreBoundedAndExpire(t *testing.T) {
	t.Parallel()
	const stops, name = "reqlock:{c}:resume:vpAAGUm13tBtNVs8pwCIAqar_JQb_zeALLjVJ_Kqzj0:stops", "ga36JPoOL4NFH73OSIQ9UoNfGRysGSSnlz1Kk3k6Eco"
	server := redistest.Start(t)
	locks, rdb := sitetest.OpenLocks(t, server), server.Client()
	g := newStopGuard(t, locks, locks)
	sendMessage(g, "m", func(context.Context) {
		assert.Regexp(t, `^(reqlock:inbox:\w+)? \w+$`, rdb.Get(t.Context(), stops+":"+name).Val())
	})
	assert.Empty(t, server.Keys(stops+"*"))

	sendStop(g, "ann", "message=m")
	assert.Equal(t, name+" ", rdb.Get(t.Context(), stops).Val())
	for i := range 200 {
		sendStop(g, "ann", fmt.Sprint("message=", i))
	}
	assert.Len(t, strings.Fields(rdb.Get(t.Context(), stops).Val()), 128)
	assert.InDelta(t, 45, rdb.TTL(t.Context(), stops).Val().Seconds(), 15)
	assert.Equal(t, http.StatusConflict, sendMessage(g, "72", doNothing))
	assert.Equal(t, http.StatusOK, sendMessage(g, "71", doNothing))
}

func TestNamedStopNotifiesAnotherPod(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	a, b := sitetest.OpenLocks(t, server), sitetest.OpenLocks(t, server)
	g, other := newStopGuard(t, a, a), newStopGuard(t, b, b)
	sendMessage(g, "subscribes", doNothing)

	monitor := server.Monitor(t)
	assert.Equal(t, http.StatusConflict, sendMessage(g, "m", func(ctx context.Context) {
		assert.JSONEq(t, `{"stopped":true}`, sendStop(other, "ann", "message=m").Body.String())
		<-ctx.Done()
		assert.ErrorIs(t, context.Cause(ctx), lock.ErrInterrupted)
	}))
	assert.Len(t, monitor.Stop().Named("publish"), 1)
}

func TestNamedStopDuringAnOutageReachesOnlyItsOwnPod(t *testing.T) {
	t.Parallel()
	var seen guardtest.Events
	server, locks := redistest.Start(t), memlock.New()
	g := newStopGuard(t, locks, sitetest.OpenLocks(t, server), middleware.WithObserver(seen.Observe))
	other := newStopGuard(t, locks, sitetest.OpenLocks(t, server))

	server.Kill()
	assert.Equal(t, http.StatusConflict, sendMessage(g, "m", func(ctx context.Context) {
		assert.Equal(t, http.StatusServiceUnavailable, sendStop(other, "ann", "message=m").Code)
		assert.JSONEq(t, `{"stopped":true}`, sendStop(g, "ann", "message=m").Body.String())
		<-ctx.Done()
	}))
	assert.Contains(t, guardtest.Of[lock.Unprotected](&seen), lock.Unprotected{Feature: "resume", Cause: "stop_unchecked"})
}

// A message that waits for a slot leaves no record, so only the stored Stop can reject its retry.
func TestNamedStopBeforeTheHandlerSucceedsOnlyIfItIsStored(t *testing.T) {
	for name, c := range map[string]struct {
		outageWait time.Duration
		stop       string
		retry      int
	}{
		"without a wait":      {0, string(middleware.Unavailable), http.StatusOK},
		"with WithOutageWait": {time.Minute, `{"stopped":true}`, http.StatusConflict},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				link := bubble.NewStore(t, bubble.Single).NewLink()
				store, err := redislock.New(link.Client(), redislock.WithObserver(new(guardtest.Events).Observe))
				require.NoError(t, err)
				defer store.Close()
				locks := memlock.New()
				pool, err := slots.New(locks, slots.Config{Name: "model", Size: 1, Wait: time.Minute})
				require.NoError(t, err)
				g := newStopGuard(t, locks, store, middleware.WithSlots(pool, keyfuncs.Header("X-User")), middleware.WithOutageWait(c.outageWait))

				slot, err := pool.Acquire(t.Context(), "other")
				require.NoError(t, err)
				waiting := make(chan int, 1)
				go func() { waiting <- sendMessage(g, "m", doNothing) }()
				time.Sleep(time.Second)

				const outage = 2 * lock.DefaultTTL // Redis forgets that the message has held its key.
				link.Refuse()
				link.Cut()
				time.AfterFunc(outage, link.Resume)
				assert.Contains(t, sendStop(g, "ann", "message=m").Body.String(), c.stop)
				assert.Equal(t, http.StatusConflict, <-waiting)

				slot.Release()
				time.Sleep(2 * outage)
				assert.Equal(t, c.retry, sendMessage(g, "m", doNothing))
			})
		})
	}
}
