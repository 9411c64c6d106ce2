package replay_test

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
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
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// A replay costs one command and a first request costs five, with or without join.
func TestNumberOfRedisCommands(t *testing.T) {
	for _, joined := range []bool{false, true} {
		t.Run(fmt.Sprint("join=", joined), func(t *testing.T) {
			locks, server := openLocks(t)
			p := setup{locks: locks}
			if joined {
				p.guard = append(p.guard, middleware.WithJoin(join.New(locks)))
			}
			p.handler = counting()
			s := serve(t, p)
			s.get(key("warm")) // Loads the scripts and opens the inbox.
			s.get(key("warm"))

			m := server.Monitor(t)
			s.get(key("k"))
			calls := m.Stop().TopLevel().WithoutSetUp()
			require.Len(t, calls, 5, "%v", calls)
			require.Len(t, calls.Named("get"), 1)
			require.Len(t, calls.Named("evalsha"), 4)

			m = server.Monitor(t)
			s.get(key("k"))
			calls = m.Stop().TopLevel().WithoutSetUp()
			require.Len(t, calls, 1, "%v", calls)
			require.Len(t, calls.Named("get"), 1)
		})
	}
}

func TestConcurrentLookupsOfOneRecordAreShared(t *testing.T) {
	locks, proxy, server := proxiedLocks(t)
	s := serve(t, setup{locks: locks, handler: counting()})
	s.get(key("k"))

	proxy.Delay(50 * time.Millisecond) // Other requests arrive during a lookup.
	m := server.Monitor(t)
	const n = 200
	start := make(chan struct{})
	var all sync.WaitGroup
	for range n {
		all.Go(func() {
			<-start
			assert.True(t, s.send(key("k")).replayed())
		})
	}
	close(start)
	all.Wait()

	calls := m.Stop().TopLevel().WithoutSetUp()
	require.Len(t, calls.Named("get"), len(calls))
	require.Less(t, len(calls), n/2)
	s.requireRuns(1)
}

// No follower, on the leader's process or on another, claims, writes a record or runs the handler.
func TestFollowersWriteNothing(t *testing.T) {
	locks, server := openLocks(t)
	gate := guardtest.NewGate()
	defer gate.Open()
	p := setup{locks: locks, handler: gate.Before(counting())}
	p.guard = []middleware.Option{middleware.WithJoin(join.New(locks))}
	s := serve(t, p)
	p.locks = sitetest.OpenLocks(t, server)
	looked := &lookupCounter{Recorder: replay.New(p.locks, time.Minute)}
	p.recorder, p.guard = looked, []middleware.Option{middleware.WithJoin(join.New(p.locks))}
	other := serve(t, p)

	m := server.Monitor(t)
	const n = 10 // followers per process
	answers := make(chan answer, 2*n+1)
	go func() { answers <- s.send(key("k")) }()
	<-gate.Begun
	for range n {
		go func() { answers <- s.send(key("k")) }()
		go func() { answers <- other.send(key("k")) }()
	}
	require.Eventually(t, func() bool { return int(looked.n.Load()) == n }, patience, time.Millisecond)

	gate.Open()
	for range cap(answers) {
		a := <-answers
		require.NoError(t, a.Err)
		require.Equal(t, "run 1 of ", a.Text)
	}
	require.EqualValues(t, 1, s.runs.Load()+other.runs.Load())

	writes := 0
	for _, c := range m.Stop().InScripts() {
		if c.Name() == "set" && strings.Contains(c.String(), ":replay:") {
			writes++
		}
	}
	require.LessOrEqual(t, writes, 2, "expected at most one claim and one record")
	require.Positive(t, writes)
}

// proxiedLocks opens a Locker whose connections go through a proxy.
func proxiedLocks(t *testing.T) (*redislock.Locker, *redistest.Proxy, *redistest.Server) {
	t.Helper()
	server := redistest.Start(t)
	proxy := redistest.NewProxy(t, server.Addr())
	client := redis.NewClient(&redis.Options{Addr: proxy.Addr()})
	locks, err := redislock.New(client)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, locks.Close()); assert.NoError(t, client.Close()) })
	return locks, proxy, server
}

// During an outage, the guard cannot check whether an Idempotency-Key was used, so it rejects
// requests quickly. After the outage, the existing records are replayed again.
func TestRequestsAreRejectedDuringAnOutage(t *testing.T) {
	locks, proxy, _ := proxiedLocks(t)
	s := serve(t, setup{locks: locks, handler: counting(), opts: []replay.Option{replay.WithUnkeyed(time.Minute)}})
	require.Equal(t, "run 1 of ", s.get(key("k")).Text)

	proxy.BlackHole(true)
	for i, changes := range [][]change{{key("k")}, {key("new")}, {}} {
		watch := testkit.StartStopwatch()
		requireDenied(t, s.get(changes...), http.StatusServiceUnavailable, middleware.Unavailable, false)
		if i == 0 {
			require.Less(t, watch.Stop(), 1200*time.Millisecond)
		} else {
			require.Less(t, watch.Stop(), 250*time.Millisecond)
		}
	}
	s.requireRuns(1)

	proxy.BlackHole(false)
	require.Eventually(t, func() bool { return s.get(key("k")).replayed() }, patience, 10*time.Millisecond)
}

func TestUnkeyedRequestRunsWhileOnlyTheRecordStoreIsDown(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		store, err := redislock.New(link.Client())
		require.NoError(t, err)
		defer store.Close()
		recorder := replay.New(store, time.Minute, replay.WithUnkeyed(time.Minute))
		var seen guardtest.Events
		guard := httplock.New(memlock.New(), keyfuncs.Path, middleware.WithReplay(recorder), middleware.WithObserver(seen.Observe))
		client, _ := bubble.Serve(t, &http.Server{Handler: guard(counting())})
		link.Silence()

		unkeyed := sitetest.Post(client, "http://site.test/")
		require.NoError(t, unkeyed.Err)
		assert.Equal(t, "run 1 of ", unkeyed.Text)
		assert.Equal(t, "replay/local_locks replay/store_unavailable", seen.Problems())

		keyed := answer{sitetest.Post(client, "http://site.test/", key("k"))}
		requireDenied(t, keyed, http.StatusServiceUnavailable, middleware.Unavailable, false)
	})
}

func TestFallbackRunsRequestsWithoutRecordingThem(t *testing.T) {
	locks, proxy, _ := proxiedLocks(t)
	s := serve(t, setup{locks: locks, handler: counting(), guard: []middleware.Option{middleware.WithFallback(memlock.New())}})
	require.Equal(t, "run 1 of ", s.get(key("k")).Text)
	proxy.BlackHole(true)
	require.Equal(t, "run 2 of ", s.get(key("k")).Text)
	require.Equal(t, "run 3 of ", s.get(key("k")).Text)
	proxy.BlackHole(false)
	require.Eventually(t, func() bool { a := s.get(key("k")); return a.replayed() && a.Text == "run 1 of " }, patience, 10*time.Millisecond)
}

func TestRetryThatFindsAClaimDoesNotRunOnTheFallback(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		links := []*bubble.Link{store.NewLink(), store.NewLink()}
		var pods []*site
		for _, link := range links {
			pods = append(pods, serve(t, setup{
				locks:   sitetest.OpenLinkedLocks(t, link),
				guard:   []middleware.Option{middleware.WithFallback(memlock.New())},
				handler: func(http.ResponseWriter, *http.Request) { time.Sleep(3 * time.Second) },
			}))
		}
		pods[1].get(key("earlier"))
		go pods[0].send(key("k"))
		time.Sleep(time.Second)

		// Redis restarts with the claim, but without the lock, and begins its grace period.
		for _, name := range store.Servers[0].Keys() {
			if strings.HasSuffix(name, ":lock") {
				store.Servers[0].Del(name)
			}
		}
		store.SetInfo("run_id:restarted", "uptime_in_seconds:0")
		links[1].Cut()
		time.Sleep(time.Second)

		requireDenied(t, pods[1].get(key("k")), http.StatusConflict, middleware.InProgress, false)
		pods[1].requireRuns(1)
	})
}

func TestUnrecordedHandlerIsCancelledOnDisconnect(t *testing.T) {
	for _, joined := range []bool{false, true} {
		t.Run(fmt.Sprintf("join=%v", joined), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				link := bubble.NewStore(t, bubble.Single).NewLink()
				locks := sitetest.OpenLinkedLocks(t, link)
				begun, ended, end := make(chan struct{}), make(chan error, 1), make(chan struct{})
				p := setup{locks: locks, guard: []middleware.Option{middleware.WithFallback(memlock.New())}, handler: func(_ http.ResponseWriter, r *http.Request) {
					close(begun)
					select {
					case <-r.Context().Done():
					case <-end:
					}
					ended <- context.Cause(r.Context())
				}}
				if joined {
					p.guard = append(p.guard, middleware.WithJoin(join.New(locks)))
				}
				s := serve(t, p)
				t.Cleanup(func() { close(end) })

				link.Silence()
				ctx, leave := context.WithCancel(t.Context())
				go s.send(key("k"), in(ctx))
				<-begun

				leave()
				select {
				case cause := <-ended:
					require.NotNil(t, cause)
				case <-time.After(patience):
					require.Fail(t, "the handler was not cancelled")
				}
			})
		})
	}
}

func TestUnreadableRecordIsRejected(t *testing.T) {
	locks, server := openLocks(t)
	s := serve(t, setup{locks: locks, handler: counting()})
	withFallback := serve(t, setup{locks: locks, handler: counting(), guard: []middleware.Option{middleware.WithFallback(memlock.New())}})

	s.get(key("k"))
	keys := server.Client().Keys(t.Context(), "*:replay:*").Val()
	require.Len(t, keys, 1)
	text := server.Client().Get(t.Context(), keys[0]).Val()

	for _, other := range []string{"w\x02" + text[2:], "garbage", "w", "c", "c12"} {
		require.NoError(t, server.Client().Set(t.Context(), keys[0], other, time.Minute).Err())
		requireDenied(t, s.get(key("k")), http.StatusServiceUnavailable, middleware.Unavailable, false)
		if other[0] == 'w' { // The record exists, so the fallback is not used.
			requireDenied(t, withFallback.get(key("k")), http.StatusServiceUnavailable, middleware.Unavailable, false)
		}
	}
	s.requireRuns(1)
	withFallback.requireRuns(0)
}

func TestRecordsExpire(t *testing.T) {
	t.Parallel()
	locks, server := openLocks(t)
	for _, inMemory := range []bool{false, true} {
		p := setup{locks: locks, handler: counting()}
		if inMemory {
			p.locks = nil
		}
		p.recorder = replay.New(p.locks, time.Second)
		s := serve(t, p)

		s.get(key("k"))
		require.True(t, s.get(key("k")).replayed())
		require.Eventually(t, func() bool { return !s.get(key("k")).replayed() }, patience, 50*time.Millisecond)
	}

	for _, k := range server.Client().Keys(t.Context(), "*").Val() {
		require.Positive(t, server.Client().PTTL(t.Context(), k).Val(), k)
	}
}
