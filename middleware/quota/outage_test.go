package quota_test

import (
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// An outage is a kind of Redis failure.
type outage struct {
	name       string
	begin, end func(server *redistest.Server, proxy *redistest.Proxy)
	losesData  bool
}

var outages = []outage{
	{"black hole", func(_ *redistest.Server, proxy *redistest.Proxy) { proxy.BlackHole(true) }, func(_ *redistest.Server, proxy *redistest.Proxy) { proxy.BlackHole(false) }, false},
	{"restarted with its data", func(s *redistest.Server, _ *redistest.Proxy) { s.Kill() }, func(s *redistest.Server, _ *redistest.Proxy) { s.Restart() }, false},
	{"restarted empty", func(s *redistest.Server, _ *redistest.Proxy) { s.Kill() }, func(s *redistest.Server, _ *redistest.Proxy) { s.Restart() }, true},
}

// plans maps each user to its limits. The budget plan has a calendar limit, and the rate plan has
// a sliding window.
var plans = map[string][]quota.Limit{
	"budget": {quota.Tokens(1000, quota.PerMonth(nil)), quota.Concurrent(5)},
	"rate":   {quota.Requests(5, 366*24*time.Hour)},
}

// An openStream is a handler that runs until stop is called. It then sends the result of Settle to
// settled.
type openStream struct {
	begun   chan struct{}
	end     <-chan struct{}
	stop    context.CancelFunc
	settled chan error
}

func newOpenStream(t *testing.T) *openStream {
	s := &openStream{begun: make(chan struct{}), settled: make(chan error, 1)}
	ctx, stop := context.WithCancel(t.Context()) // so that a test that fails does not hang
	s.end, s.stop = ctx.Done(), stop
	return s
}

func (s *openStream) serve(w http.ResponseWriter, r *http.Request) {
	close(s.begun)
	<-s.end
	reserved, _ := quota.From(r.Context())
	s.settled <- reserved.Settle(r.Context(), 7)
}

// proxiedPods opens n sites, each with its own Locker, that reach Redis through a proxy. A request
// reserves ten tokens and settles one, unless X-Stream names one of the streams.
func proxiedPods(t *testing.T, proxy *redistest.Proxy, n int, streams map[string]*openStream) (pods []inProcess) {
	for range n {
		client := redis.NewClient(&redis.Options{Addr: proxy.Addr()})
		locks, err := redislock.New(client)
		require.NoError(t, err)
		t.Cleanup(func() { assert.NoError(t, locks.Close()); assert.NoError(t, client.Close()) })
		pods = append(pods, openPod(t, locks, streams))
	}
	return pods
}

// inProcess is a pod that runs in the test's process.
type inProcess struct {
	*site
	budget *quota.Budget
}

func openPod(t *testing.T, locks *redislock.Locker, streams map[string]*openStream) inProcess {
	limits := func(r *http.Request) []quota.Limit { return plans[r.Header.Get("X-User")] }
	estimate := quota.WithEstimate(func(*http.Request, []byte) quota.Estimate { return quota.Estimate{Prompt: 10} })
	budget := quota.New(locks, keyfuncs.Header("X-User"), limits, estimate)
	return inProcess{serve(t, setup{
		locks:  locks,
		budget: budget,
		guard:  []middleware.Option{middleware.WithFallback(memlock.New())},
		handler: func(w http.ResponseWriter, r *http.Request) {
			if s := streams[r.Header.Get("X-Stream")]; s != nil {
				s.serve(w, r)
				return
			}
			reserved, _ := quota.From(r.Context())
			_ = reserved.Settle(r.Context(), 1) // The test checks the counters instead.
		},
	}), budget}
}

// Redis fails and recovers while streams are open. Requests with a calendar limit are rejected,
// the first within about a second and later ones immediately. Each process enforces rate limits
// locally. After the outage, the counters in Redis apply again, including settlements made during
// the outage.
func TestOutageRejectsBudgetsAndLimitsRatesLocally(t *testing.T) {
	for _, o := range outages {
		t.Run(o.name, func(t *testing.T) {
			t.Parallel()
			var config []string
			if !o.losesData {
				config = append(config, "appendonly yes")
			}
			server := redistest.Start(t, config...)
			proxy := redistest.NewProxy(t, server.Addr())
			during, after := newOpenStream(t), newOpenStream(t)
			pods := proxiedPods(t, proxy, 2, map[string]*openStream{"during": during, "after": after})
			for _, p := range pods {
				for plan := range plans {
					require.Equal(t, http.StatusOK, p.get(user(plan)).StatusCode)
				}
			}
			responses := make(chan answer, 2)
			for name, s := range map[string]*openStream{"during": during, "after": after} {
				go func() { responses <- pods[0].send(user("budget"), path("/"+name), set("X-Stream", name)) }()
				select {
				case <-s.begun:
				case <-time.After(patience):
					require.Fail(t, "the stream did not start")
				}
			}
			require.EqualValues(t, 2+2*10, spentBy(t, server, "budget"))

			o.begin(server, proxy)
			went := time.Now()
			watch := testkit.StartStopwatch()
			requireUnavailable(t, pods[0].get(user("budget")))
			require.Less(t, watch.Stop(), 1200*time.Millisecond)
			watch = testkit.StartStopwatch()
			_, err := pods[1].budget.Reserve(t.Context(), "budget", plans["budget"], 1)
			require.ErrorIs(t, err, lock.ErrUnavailable)
			require.Less(t, watch.Stop(), 1200*time.Millisecond)
			for _, p := range pods {
				watch := testkit.StartStopwatch()
				a := p.get(user("budget"))
				requireUnavailable(t, a)
				require.Contains(t, a.Text, "the quota service is unavailable")
				require.Empty(t, guardtest.Of[lock.FallbackBegan](&p.seen), "no request may use the fallback")
				require.Less(t, watch.Stop(), 250*time.Millisecond)
			}
			for _, p := range pods {
				for range 5 {
					require.Equal(t, http.StatusOK, p.get(user("rate")).StatusCode)
				}
				requireDenied(t, p.get(user("rate")), middleware.RateLimited)
				require.Len(t, guardtest.Of[lock.FallbackBegan](&p.seen), 1)
			}
			during.stop()
			require.ErrorIs(t, <-during.settled, lock.ErrUnavailable)
			require.NoError(t, (<-responses).Err)
			<-time.After(time.Until(went.Add(quota.TTL / 2))) // renewals fail, too
			o.end(server, proxy)

			served := int64(0)
			require.Eventually(t, func() bool {
				status := pods[served].get(user("budget")).StatusCode
				if status == http.StatusOK {
					served++
				}
				return served == 2
			}, patience, 10*time.Millisecond)
			before := int64(2 + 7 + 10) // 10 is the other stream's reservation.
			if o.losesData {
				before = 0
			}
			require.Eventually(t, func() bool { return spentBy(t, server, "budget") == before+2 }, patience, 10*time.Millisecond)
			after.stop()
			if err := <-after.settled; o.losesData {
				require.ErrorIs(t, err, quota.ErrEnded)
			} else {
				require.NoError(t, err)
				before = 2 + 7 + 7
			}
			require.NoError(t, (<-responses).Err)
			require.EqualValues(t, before+2, spentBy(t, server, "budget"))
			require.Zero(t, heldBy(t, server, "budget"))

			rates := int64(2)
			if o.losesData {
				rates = 0
			}
			require.Equal(t, http.StatusOK, pods[0].get(user("rate")).StatusCode)
			require.Equal(t, rates+1, spentBy(t, server, "rate"))
		})
	}
}

// spentBy returns the Redis counter of the plan's first limit.
func spentBy(t *testing.T, server *redistest.Server, plan string) int64 {
	t.Helper()
	limit := map[string]string{"budget": "tokens-per-month/UTC", "rate": "requests-per-31622400s"}[plan]
	s, err := readLimit(t.Context(), server.Client(), plan, limit)
	require.NoError(t, err)
	return s.spent
}

func requireUnavailable(t *testing.T, a answer) {
	t.Helper()
	require.Equal(t, http.StatusServiceUnavailable, a.StatusCode, a.Text)
	require.Contains(t, a.Text, `"reason":"`+string(middleware.Unavailable)+`"`)
	require.NotEmpty(t, a.Header.Get("Retry-After"))
}

// If Reserve fails after Redis has made the reservation, the caller does no work. The reservation
// must not be charged or keep a slot.
func TestLostReservationsCostNothing(t *testing.T) {
	for name, lose := range map[string]func(t *testing.T, proxy *redistest.Proxy, reserve func(context.Context) error){
		"reply is lost": func(t *testing.T, proxy *redistest.Proxy, reserve func(context.Context) error) {
			proxy.DropReplies(true)
			require.ErrorIs(t, reserve(t.Context()), lock.ErrUnavailable)
			proxy.DropReplies(false)
		},
		"caller times out": func(t *testing.T, proxy *redistest.Proxy, reserve func(context.Context) error) {
			proxy.Hold(true)
			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			defer cancel()
			require.Error(t, reserve(ctx))
			proxy.Hold(false)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server := redistest.Start(t)
			proxy := redistest.NewProxy(t, server.Addr())
			client := redis.NewClient(&redis.Options{Addr: proxy.Addr()})
			locks, err := redislock.New(client)
			require.NoError(t, err)
			t.Cleanup(func() { assert.NoError(t, locks.Close()); assert.NoError(t, client.Close()) })
			b := quota.New(locks, keyfuncs.Header("X-User"), always())
			limits := []quota.Limit{quota.Tokens(1000, quota.PerMonth(nil)), quota.Concurrent(5)}
			warm, err := b.Reserve(t.Context(), "u", limits, 1)
			require.NoError(t, err)
			require.NoError(t, warm.Settle(t.Context(), 1))

			monitor := server.Monitor(t)
			reserve := func(ctx context.Context) error { _, err := b.Reserve(ctx, "u", limits, 100); return err }
			lose(t, proxy, reserve)
			// Wait until Redis has run the script.
			require.Eventually(t, func() bool { return len(monitor.Calls().InScripts().Named("hset")) > 0 }, patience, 10*time.Millisecond)
			require.Eventually(t, func() bool {
				s, err := readLimit(t.Context(), server.Client(), "u", "tokens-per-month/UTC")
				return err == nil && s.spent == 1 && s.held == 0
			}, quota.TTL/2, 10*time.Millisecond)
		})
	}
}

// limitedPod serves h under one limit, and returns the function that sends a request.
func limitedPod(t *testing.T, locks lock.Locker, store *redislock.Locker, limit quota.Limit, h http.HandlerFunc, opts ...middleware.Option) func(...change) sitetest.Answer {
	budget := quota.New(store, keyfuncs.Path, func(*http.Request) []quota.Limit { return []quota.Limit{limit} })
	srv := sitetest.Serve(t, httplock.New(locks, keyfuncs.Path, append(opts, middleware.WithQuota(budget))...)(h), false)
	return func(changes ...change) sitetest.Answer {
		a := sitetest.Post(srv.Client(), srv.URL, changes...)
		assert.NoError(t, a.Err)
		return a
	}
}

func TestRedisFillsAfterTheLockIsGranted(t *testing.T) {
	t.Parallel()
	for name, admitted := range map[string]bool{"redislock": false, "redsynclock": false, "fallback": true, "memlock": true} {
		t.Run(name, func(t *testing.T) {
			server := redistest.Start(t)
			store := sitetest.OpenLocks(t, server)
			var seen guardtest.Events
			opts := []middleware.Option{middleware.WithObserver(func(ctx context.Context, e lock.Event) {
				if _, ok := e.(lock.Acquired); ok {
					assert.NoError(t, server.Client().ConfigSet(ctx, "maxmemory", "1").Err())
				}
				seen.Observe(ctx, e)
			})}
			var locks lock.Locker = store
			switch name {
			case "redsynclock":
				locks = openRedsync(t, server.Client())
			case "fallback":
				opts = append(opts, middleware.WithFallback(memlock.New()))
			case "memlock":
				locks = memlock.New()
			}
			a := limitedPod(t, locks, store, quota.Requests(10, time.Minute), guardtest.Nothing, opts...)()
			if !admitted {
				require.Equal(t, http.StatusServiceUnavailable, a.StatusCode)
				return
			}
			require.Equal(t, http.StatusOK, a.StatusCode)
			require.Equal(t, []lock.Unprotected{{Feature: "quota", Cause: "store_unavailable"}}, guardtest.Of[lock.Unprotected](&seen))
		})
	}
}

func TestLostChargeIsReported(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	store := sitetest.OpenLocks(t, server)
	var seen guardtest.Events
	kill := func(http.ResponseWriter, *http.Request) { server.Kill() }
	a := limitedPod(t, memlock.New(), store, quota.Requests(10, time.Minute), kill, middleware.WithObserver(seen.Observe))()
	require.Equal(t, http.StatusOK, a.StatusCode)
	require.Empty(t, guardtest.Of[lock.Unprotected](&seen), "the charge is still pending")
	require.NoError(t, store.Close())
	require.Equal(t, []lock.Unprotected{{Feature: "quota", Cause: "charge_lost"}}, guardtest.Of[lock.Unprotected](&seen))
}
