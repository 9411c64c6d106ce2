package quota_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// roundTrips is a hook that counts the commands in each group of overlapping commands. It
// holds a record script back until a quota script is sent too, and the reverse.
type roundTrips struct {
	meet chan struct{}

	mu       sync.Mutex
	inFlight int
	groups   []int
}

func (*roundTrips) DialHook(next redis.DialHook) redis.DialHook { return next }

func (*roundTrips) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return next
}

func (rt *roundTrips) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		defer rt.begin()()
		if text := cmd.String(); cmd.Name() != "get" && (strings.Contains(text, "}:replay:") || strings.Contains(text, "}:quota")) {
			select {
			case rt.meet <- struct{}{}:
			case <-rt.meet:
			case <-ctx.Done():
			}
		}
		return next(ctx, cmd)
	}
}

func (rt *roundTrips) begin() (end func()) {
	rt.mu.Lock()
	defer rt.mu.Unlock()
	if rt.inFlight++; rt.inFlight == 1 {
		rt.groups = append(rt.groups, 0)
	}
	rt.groups[len(rt.groups)-1]++
	return func() {
		rt.mu.Lock()
		defer rt.mu.Unlock()
		rt.inFlight--
	}
}

func TestReplayAndQuotaTakeFiveRoundTrips(t *testing.T) {
	client := redis.NewClient(&redis.Options{Addr: redistest.Start(t).Addr()})
	defer client.Close()
	trips := &roundTrips{meet: make(chan struct{})}
	client.AddHook(trips)
	locks, err := redislock.New(client, redislock.WithTimeout(testkit.LongTimeout))
	require.NoError(t, err)
	defer locks.Close()

	s := serve(t, setup{
		locks:   locks,
		limits:  []quota.Limit{quota.Tokens(1000, time.Hour)},
		guard:   []middleware.Option{middleware.WithReplay(replay.New(locks, time.Minute))},
		handler: said("7"),
	})

	require.Equal(t, http.StatusOK, s.get(chat("10"), set("Idempotency-Key", "a")).StatusCode)
	s.Close() // waits for the release
	require.Equal(t, []int{1, 1, 2, 2, 1}, trips.groups, "look up, acquire, claim and reserve, store and settle, release")
	require.EqualValues(t, 7, guardtest.Of[lock.Settled](&s.seen)[0].Tokens)
}

// lateRecorder behaves as if each record were written just after the look-up.
type lateRecorder struct{ middleware.Recorder }

func (lateRecorder) Replay(http.ResponseWriter, *http.Request, middleware.Entry) error {
	return middleware.ErrNoRecord
}

func TestReplayUnderTheLockSpendsNothing(t *testing.T) {
	s := serve(t, setup{
		limits:  []quota.Limit{quota.Requests(2, time.Hour), quota.Concurrent(1)},
		guard:   []middleware.Option{middleware.WithReplay(lateRecorder{replay.New(nil, time.Minute)})},
		handler: said("7"),
	})

	for _, key := range []string{"a", "a", "b", "b"} { // the last replay finds the quota used up
		require.Equal(t, http.StatusOK, s.get(set("Idempotency-Key", key)).StatusCode, key)
	}
	s.Close()
	require.EqualValues(t, 2, s.runs.Load())
	require.Len(t, guardtest.Of[lock.Reserved](&s.seen), 2)
	require.Len(t, guardtest.Of[lock.Settled](&s.seen), 2)
}

func TestRecordIncludesWhatTheQuotaHeldBack(t *testing.T) {
	const stream = "data: {\"choices\":[{\"index\":0,\"delta\":{},\"finish_reason\":\"stop\"}]}\n\ndata: [DONE]\n\ndata: {"
	recorder := replay.New(nil, time.Minute, replay.WithComplete(func(replay.Response) bool { return true }))
	s := serve(t, setup{
		limits: []quota.Limit{quota.Tokens(1000, time.Hour)},
		guard:  []middleware.Option{middleware.WithReplay(recorder)},
		handler: func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "text/event-stream")
			fmt.Fprint(w, stream)
		},
	})

	request := body(`{"model":"m","stream":true,"max_tokens":10,"messages":[{"role":"user","content":"hi"}]}`)
	for range 2 {
		require.Equal(t, stream, s.get(path("/v1/chat/completions"), request, set("Idempotency-Key", "a")).Text)
	}
	require.EqualValues(t, 1, s.runs.Load())
}

// A slowClaimer simulates a record store that is slower than the quota store.
type slowClaimer struct{ middleware.Recorder }

func (rec slowClaimer) Claim(w http.ResponseWriter, r *http.Request, e middleware.Entry, fence uint64) (middleware.Claim, error) {
	time.Sleep(100 * time.Millisecond)
	return rec.Recorder.Claim(w, r, e, fence)
}

func TestRetryIsNotDeniedBetweenTheReservationAndTheClaimOfItsFirstAttempt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		budget := quota.New(nil, keyfuncs.Path, func(*http.Request) []quota.Limit { return []quota.Limit{quota.Requests(1, time.Hour)} })
		handler := httplock.New(memlock.New(), keyfuncs.Path, middleware.WithQuota(budget),
			middleware.WithReplay(slowClaimer{replay.New(nil, time.Hour)}))(http.HandlerFunc(guardtest.Nothing))

		post := func() *httptest.ResponseRecorder {
			w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
			r.Header.Set("Idempotency-Key", "k")
			handler.ServeHTTP(w, r)
			return w
		}

		go post()
		synctest.Wait()
		retry := post()
		require.Equal(t, "true", retry.Header().Get("Idempotency-Replayed"), "%d %s", retry.Code, retry.Body)
	})
}

func TestRetryIsNotDeniedTheQuotaThatItsFirstAttemptUses(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store, gate := bubble.NewStore(t, bubble.Single), guardtest.NewGate()

		pod := func() func(...change) sitetest.Answer {
			locks := openRedsync(t, store.NewLink().Client())
			stores := openLinked(t, store.NewLink())
			guard := httplock.New(locks, keyfuncs.Path, middleware.WithQuota(quota.New(stores, keyfuncs.Path, always(quota.Requests(1, month)))),
				middleware.WithReplay(replay.New(stores, time.Minute)), middleware.WithJoin(join.New(nil)), middleware.WithWait(time.Second))
			client, _ := bubble.Serve(t, &http.Server{Handler: guard(gate.Before(guardtest.Nothing))})
			return func(changes ...change) sitetest.Answer { return sitetest.Post(client, "http://site.test/", changes...) }
		}
		first, second, done := pod(), pod(), make(chan sitetest.Answer)

		go func() { done <- first(set("Idempotency-Key", "k")) }()
		<-gate.Begun
		assert.Contains(t, second(set("Idempotency-Key", "k")).Text, middleware.InProgress)
		assert.Contains(t, second(set("Idempotency-Key", "other")).Text, middleware.InsufficientQuota)

		gate.Open()
		require.Equal(t, http.StatusOK, (<-done).StatusCode)
	})
}
