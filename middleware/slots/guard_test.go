package slots_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/slots"
)

var user = keyfuncs.Header("User")

func newGuard(t *testing.T, l lock.Locker, p *slots.Pool, opts ...middleware.Option) *middleware.Guard {
	g, err := middleware.NewGuard(l, keyfuncs.Path, append([]middleware.Option{middleware.WithSlots(p, user), middleware.WithObserver(discard)}, opts...)...)
	require.NoError(t, err)
	return g
}

// A model streams one event after a second, unless it is cancelled.
type model struct{ calls atomic.Int64 }

func (m *model) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	m.calls.Add(1)
	select {
	case <-time.After(time.Second):
		w.Header().Set("Content-Type", "text/event-stream")
		_, _ = io.WriteString(w, "data: answer\n\n")
	case <-r.Context().Done():
	}
}

// post sends a request of ann in the background. header holds pairs of a name and a value.
func post(h http.Handler, path, body string, header ...string) <-chan *httptest.ResponseRecorder {
	r := httptest.NewRequest("POST", path, strings.NewReader(body))
	r.Header.Set("User", "ann")
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}

	done := make(chan *httptest.ResponseRecorder, 1)
	go func() {
		w := httptest.NewRecorder()
		h.ServeHTTP(w, r)
		done <- w
	}()
	return done
}

func assertDenied(t *testing.T, w *httptest.ResponseRecorder, status int, reason middleware.Reason) {
	t.Helper()
	assert.Equal(t, status, w.Code)
	assert.Contains(t, w.Body.String(), `"`+string(reason)+`"`)
}

// inBubble runs test with fake time and a pool of one slot.
func inBubble(t *testing.T, test func(t *testing.T, l lock.Locker, p *slots.Pool)) {
	synctest.Test(t, func(t *testing.T) {
		l := memlock.New()
		test(t, l, newPool(t, l, slots.Config{Size: 1, MaxQueue: 1, Wait: 15 * time.Second}))
	})
}

func TestGuardRejectsWithRetryAfter(t *testing.T) {
	inBubble(t, func(t *testing.T, l lock.Locker, p *slots.Pool) {
		earlier := acquire(t, p, "job")
		time.Sleep(4 * time.Second)
		earlier.Release()
		acquire(t, p, "job")
		h := httplock.Wrap(newGuard(t, l, p))(new(model))
		waiter := post(h, "/1", "")
		synctest.Wait()

		full := <-post(h, "/2", "")
		assertDenied(t, full, 429, middleware.NoCapacity)
		assert.Equal(t, "8", full.Header().Get("Retry-After"), "the holder and one waiting request")
		expired := <-waiter
		assertDenied(t, expired, 429, middleware.NoCapacity)
		assert.Equal(t, "4", expired.Header().Get("Retry-After"))
		assertDenied(t, <-post(h, "/3", "", "User", ""), 400, middleware.NoKey)

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		withDeadline := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { h.ServeHTTP(w, r.WithContext(ctx)) })
		assertDenied(t, <-post(withDeadline, "/4", ""), 429, middleware.NoCapacity)
	})
}

func TestMaxHoldStartsWithTheGrant(t *testing.T) {
	inBubble(t, func(t *testing.T, l lock.Locker, p *slots.Pool) {
		time.AfterFunc(10*time.Second, acquire(t, p, "job").Release)
		started := time.Now()
		w := <-post(httplock.Wrap(newGuard(t, l, p, middleware.WithMaxHold(time.Second/2)))(new(model)), "/", "")
		assertDenied(t, w, 504, middleware.MaxHold)
		assert.Equal(t, 10*time.Second+time.Second/2, time.Since(started))
		acquire(t, p, "job")
	})
}

func TestStopAndInterruptEndTheWait(t *testing.T) {
	inBubble(t, func(t *testing.T, l lock.Locker, p *slots.Pool) {
		acquire(t, p, "job")
		g := newGuard(t, l, p, middleware.WithInterrupt(time.Second))
		h := httplock.Wrap(g)(new(model))

		older := post(h, "/", "older")
		synctest.Wait()
		newer := post(h, "/", "newer")
		assertDenied(t, <-older, 409, middleware.Interrupted)
		awaitWaiting(t, p, 1)

		assert.JSONEq(t, `{"stopped":true}`, (<-post(http.HandlerFunc(g.Stop), "/", "")).Body.String())
		assertDenied(t, <-newer, 409, middleware.Interrupted)
		awaitWaiting(t, p, 0)
	})
}

func TestDisconnectEndsTheWait(t *testing.T) {
	t.Parallel()
	l := memlock.New()
	p := newPool(t, l, slots.Config{Size: 1, Wait: time.Hour})
	server := httptest.NewServer(httplock.Wrap(newGuard(t, l, p))(new(model)))
	t.Cleanup(server.Close)
	acquire(t, p, "job")

	ctx, disconnect := context.WithCancel(t.Context())
	r, err := http.NewRequestWithContext(ctx, "POST", server.URL, strings.NewReader(strings.Repeat("a long history ", 20_000)))
	require.NoError(t, err)
	r.Header.Set("User", "ann")
	go func() { _, _ = server.Client().Do(r) }()
	awaitWaiting(t, p, 1)

	disconnect()
	awaitWaiting(t, p, 0)
}

func TestChatDuplicatesNeedNoSlot(t *testing.T) {
	inBubble(t, func(t *testing.T, l lock.Locker, p *slots.Pool) {
		g, err := preset.Chat(l, preset.ChatConfig{User: user, Session: keyfuncs.Path}, middleware.WithSlots(p, user))
		require.NoError(t, err)
		m := new(model)
		h := httplock.Wrap(g)(m)
		time.AfterFunc(10*time.Second, acquire(t, p, "job").Release) // longer than WithWait
		leader, follower := post(h, "/", "hello", "Idempotency-Key", "k"), post(h, "/", "hello", "Idempotency-Key", "k")
		answer := (<-leader).Body.String()
		require.Contains(t, answer, "data: answer")
		assert.Equal(t, answer, (<-follower).Body.String())

		acquire(t, p, "job")
		assert.Equal(t, answer, (<-post(h, "/", "hello", "Idempotency-Key", "k")).Body.String())
		_, id, _ := strings.Cut(answer, "id: ")
		id, _, _ = strings.Cut(id, "\n")
		assert.Less(t, (<-post(h, "/", "hello", "Last-Event-ID", id)).Code, 300)
		assert.EqualValues(t, 1, m.calls.Load())

		leader, follower = post(h, "/", "again"), post(h, "/", "again")
		assertDenied(t, <-leader, 429, middleware.NoCapacity)
		assertDenied(t, <-follower, 429, middleware.NoCapacity)
		time.Sleep(time.Hour) // until the stores are empty
	})
}

func TestDuplicateBehindTheLockNeedsNoSlot(t *testing.T) {
	inBubble(t, func(t *testing.T, l lock.Locker, p *slots.Pool) {
		recorder, err := replay.For(l, time.Minute)
		require.NoError(t, err)
		h := httplock.Wrap(newGuard(t, l, p, middleware.WithReplay(recorder)))(new(model))
		holder := acquire(t, p, "job")

		first := post(h, "/", "", "Idempotency-Key", "k")
		synctest.Wait()
		duplicate := post(h, "/", "", "Idempotency-Key", "k") // would get 409 if the first had a claim
		job := start(t.Context(), p, "job")
		synctest.Wait()

		holder.Release()
		assert.Equal(t, 200, (<-first).Code)
		granted(t, job)
		assert.Equal(t, "data: answer\n\n", (<-duplicate).Body.String())
	})
}

// An expiringRecorder finds a record only in its second look-up, which precedes the wait for a slot.
type expiringRecorder struct {
	middleware.Recorder
	lookUps int
}

func (rec *expiringRecorder) Replay(w http.ResponseWriter, r *http.Request, e middleware.Entry) error {
	if rec.lookUps++; rec.lookUps == 2 {
		return middleware.ErrBrokenOff
	}
	return rec.Recorder.Replay(w, r, e)
}

func TestExpiredRecordDoesNotBypassThePool(t *testing.T) {
	inBubble(t, func(t *testing.T, l lock.Locker, p *slots.Pool) {
		recorder, err := replay.For(l, time.Minute)
		require.NoError(t, err)
		h := httplock.Wrap(newGuard(t, l, p, middleware.WithReplay(&expiringRecorder{Recorder: recorder})))(new(model))
		job := acquire(t, p, "job")
		assertDenied(t, <-post(h, "/", "", "Idempotency-Key", "k"), 429, middleware.NoCapacity)
		job.Release()
		assert.Equal(t, 200, (<-post(h, "/", "", "Idempotency-Key", "k")).Code)
	})
}

// A brokenBudget's store is unavailable for ann, from the look-up or only from the reservation.
type brokenBudget struct {
	middleware.Spending
	lookErr error
}

func (b brokenBudget) Plan(r *http.Request, _ func() ([]byte, error)) (middleware.Spending, error) {
	if r.Header.Get("User") != "ann" {
		return nil, nil
	}
	return b, nil
}

func (b brokenBudget) Look(context.Context) error { return b.lookErr }

func (brokenBudget) Reserve(context.Context) (lock.Reserved, error) {
	time.Sleep(5 * time.Second) // as with WithOutageWait
	return lock.Reserved{}, lock.ErrUnavailable
}

func TestOutageOfOneBudgetDoesNotBlockThePool(t *testing.T) {
	for lookErr, delay := range map[error]time.Duration{lock.ErrUnavailable: 0, nil: 500 * time.Millisecond} {
		inBubble(t, func(t *testing.T, l lock.Locker, p *slots.Pool) {
			g := newGuard(t, l, p, middleware.WithQuota(brokenBudget{lookErr: lookErr}), middleware.WithOutageWait(5*time.Second))
			h := httplock.Wrap(g)(new(model))
			start, broken := time.Now(), post(h, "/ann", "")
			synctest.Wait()
			assert.Equal(t, 200, (<-post(h, "/bob", "", "User", "bob")).Code)
			assert.Equal(t, delay+time.Second, time.Since(start))
			assertDenied(t, <-broken, 503, middleware.Unavailable)
		})
	}
}

func TestQuotaIsCheckedBeforeTheWaitAndReservedAfterIt(t *testing.T) {
	inBubble(t, func(t *testing.T, l lock.Locker, p *slots.Pool) {
		budget := quota.New(nil, user, func(*http.Request) []quota.Limit { return []quota.Limit{quota.Requests(1, time.Hour)} })
		h := httplock.Wrap(newGuard(t, l, p, middleware.WithQuota(budget)))(new(model))
		holder := acquire(t, p, "job")
		assertDenied(t, <-post(h, "/", ""), 429, middleware.NoCapacity)
		holder.Release()
		assert.Equal(t, 200, (<-post(h, "/", "")).Code)

		acquire(t, p, "job")
		started := time.Now()
		w := <-post(h, "/", "")
		assert.Equal(t, 429, w.Code)
		assert.NotContains(t, w.Body.String(), middleware.NoCapacity)
		assert.Zero(t, time.Since(started))
	})
}

func TestNestedGuardsTakeOneSlot(t *testing.T) {
	inBubble(t, func(t *testing.T, l lock.Locker, p *slots.Pool) {
		again := newPool(t, l, slots.Config{Size: 1, MaxQueue: 1})
		plain, err := middleware.NewGuard(l, keyfuncs.Path)
		require.NoError(t, err)

		for name, guards := range map[string][2]*middleware.Guard{
			"same key":         {newGuard(t, l, p), newGuard(t, l, again)},
			"another key":      {newGuard(t, l, p), newGuard(t, memlock.New(), p)},
			"only inner guard": {plain, newGuard(t, l, p, middleware.WithMaxHold(time.Minute))},
		} {
			h := httplock.Wrap(guards[0])(httplock.Wrap(guards[1])(new(model)))
			started := time.Now()
			first, second := post(h, "/1", ""), post(h, "/2", "")
			assert.Equal(t, []int{200, 200}, []int{(<-first).Code, (<-second).Code}, name)
			assert.Equal(t, 2*time.Second, time.Since(started), name)
		}
	})
}

func TestInnerGuardWaitsForASlotOfAnotherPool(t *testing.T) {
	inBubble(t, func(t *testing.T, l lock.Locker, p *slots.Pool) {
		larger, err := slots.New(l, slots.Config{Name: "larger", Size: 2})
		require.NoError(t, err)
		outer := newGuard(t, l, larger)
		inner := newGuard(t, l, p)
		h := httplock.Wrap(outer)(httplock.Wrap(inner)(new(model)))

		started := time.Now()
		first, second := post(h, "/1", ""), post(h, "/2", "")
		assert.Equal(t, []int{200, 200}, []int{(<-first).Code, (<-second).Code})
		assert.Equal(t, 2*time.Second, time.Since(started), "the inner pool has one slot")
	})
}

func TestPanicFreesTheSlot(t *testing.T) {
	inBubble(t, func(t *testing.T, l lock.Locker, p *slots.Pool) {
		h := httplock.Wrap(newGuard(t, l, p))(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic("broken") }))
		<-post(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { assert.Panics(t, func() { h.ServeHTTP(w, r) }) }), "/", "")
		acquire(t, p, "job")
	})
}

func TestWithSlotsChecksTheSetUp(t *testing.T) {
	t.Parallel()
	l, config := memlock.New(), slots.Config{Size: 1}
	p := newPool(t, l, config)
	_, err := middleware.NewGuard(l, keyfuncs.Path, middleware.WithSlots(nil, nil), middleware.WithSlots(new(slots.Pool), user),
		middleware.WithSlots(p, user), middleware.WithSlots(newPool(t, memlock.New(), config), user))
	for _, problem := range []string{"the Pool is nil", "the tenant function is nil", "must come from slots.New", "only one pool"} {
		assert.ErrorContains(t, err, problem)
	}

	events := new(guardtest.Events)
	newGuard(t, openRedis(t, redistest.Start(t).Client()), p, middleware.WithObserver(events.Observe))
	assert.Contains(t, events.All(), lock.Unprotected{Feature: "slots", Cause: "local_store"})
}

// The guards use memlock, so that only the pool meets the outage.
func TestGuardInAnOutage(t *testing.T) {
	t.Parallel()
	server, events := redistest.Start(t), new(guardtest.Events)
	p := newPool(t, openRedis(t, server.Client()), slots.Config{Size: 1})
	server.Kill()
	gate := guardtest.NewGate()
	defer gate.Open()
	with := func(opts ...middleware.Option) http.Handler {
		return httplock.Wrap(newGuard(t, memlock.New(), p, opts...))(gate.Before(guardtest.Nothing))
	}
	assertDenied(t, receive(t, post(with(), "/", "")), 503, middleware.Unavailable)

	withFallback := with(middleware.WithFallback(lock.Open), middleware.WithObserver(events.Observe))
	first := post(withFallback, "/1", "")
	receive(t, gate.Begun)
	second := post(withFallback, "/2", "")
	eventually(t, func() bool { return len(guardtest.Of[lock.Unprotected](events)) == 2 })
	awaitWaiting(t, p, 1)
	assert.Empty(t, gate.Begun)
	gate.Open()
	assert.Equal(t, []int{200, 200}, []int{receive(t, first).Code, receive(t, second).Code})
	assert.Contains(t, events.All(), lock.Unprotected{Feature: "slots", Cause: "store_unavailable"})

	patient := post(with(middleware.WithOutageWait(testkit.LongTimeout)), "/", "")
	assertDenied(t, receive(t, post(with(), "/", "")), 503, middleware.Unavailable)
	server.Restart()
	assert.Equal(t, 200, receive(t, patient).Code)
}

func TestHolderIsCancelledBeforeItsSlotExpires(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		link, config := store.NewLink(), slots.Config{Size: 1}
		isolated := newPool(t, openRedis(t, link.Client()), config)
		running := make(chan context.Context, 1)
		h := httplock.Wrap(newGuard(t, memlock.New(), isolated, middleware.WithTTL(4*time.Second)))(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			running <- r.Context()
			<-r.Context().Done()
		}))

		response := post(h, "/", "")
		handler := receive(t, running)

		link.Silence()
		defer link.Resume()
		started := time.Now()

		acquire(t, newPool(t, openRedis(t, store.NewLink().Client()), config), "job")
		assert.ErrorIs(t, context.Cause(handler), lock.ErrLost)
		assert.Less(t, time.Since(started), lock.DefaultTTL*8/10, "the guard's TTL applies")
		assertDenied(t, receive(t, response), 503, middleware.Lost)
	})
}
