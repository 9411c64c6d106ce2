//go:build !premerge

package stalls_test

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"io"
	"maps"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/resume"
	"github.com/reqlock/reqlock/middleware/zklock"
)

const (
	users        = 150
	interval     = 20 * time.Millisecond // time between the first requests of two users
	stallAfter   = 600 * time.Millisecond
	stallFor     = 2 * time.Second
	tokensPerRun = 7
)

var tokenLimit = quota.Tokens(10_000, quota.PerMonth(nil))

// A service consists of pods whose connections to all stores pass through proxies.
type service struct {
	t       *testing.T
	proxies []*redistest.Proxy
	events  guardtest.Events
	runs    atomic.Int64
}

// A pod holds the parts that depend on the Locker. The other features use redis.
type pod struct {
	client   *redis.Client
	redis    *redislock.Locker
	locks    lock.Locker
	sharer   *join.Sharer
	recorder *replay.Recorder
}

// backends start the Locker's server, and return the function that configures a pod.
var backends = map[string]func(*service) func(*pod){
	"redislock": func(*service) func(*pod) {
		return func(p *pod) { p.locks, p.sharer = p.redis, join.New(p.redis) }
	},
	"redsynclock": func(s *service) func(*pod) {
		return func(p *pod) { p.locks = opened(redsynclock.New(p.client))(s.t) }
	},
	"pglock": func(s *service) func(*pod) {
		server := pgtest.Start(s.t)
		pool := pgtest.Pool(s.t, strings.Replace(server.URL("postgres"), server.Addr(), s.proxy(server.Addr()), 1))
		require.NoError(s.t, pglock.Migrate(s.t.Context(), pool))
		return func(p *pod) {
			p.locks = opened(pglock.New(pool))(s.t)
			p.recorder = replay.NewWithStore(opened(pglock.NewStore(pool))(s.t), time.Hour)
		}
	},
	"zklock": func(s *service) func(*pod) {
		addr := s.proxy(zktest.Start(s.t).Addr())
		return func(p *pod) { p.locks = opened(zklock.New([]string{addr}))(s.t) }
	},
}

// opened checks the result of a constructor, and closes it when the test ends.
func opened[T io.Closer](c T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		require.NoError(t, err)
		t.Cleanup(func() { assert.NoError(t, c.Close()) })
		return c
	}
}

func (s *service) proxy(addr string) string {
	p := redistest.NewProxy(s.t, addr)
	p.Delay(10 * time.Millisecond) // so that every stage has a request when the stall begins
	s.proxies = append(s.proxies, p)
	return p.Addr()
}

func (s *service) hold(on bool) {
	for _, p := range s.proxies {
		p.Hold(on)
	}
}

// startPod returns the function that sends a user's request to a new pod.
func (s *service) startPod(redisAddr string, configure func(*pod)) func(user int, changes ...sitetest.Change) sitetest.Answer {
	p := &pod{client: opened(redis.NewClient(&redis.Options{Addr: redisAddr}), nil)(s.t), sharer: join.New(nil)}
	p.redis = opened(redislock.New(p.client))(s.t)
	p.recorder = replay.New(p.redis, time.Hour)
	configure(p)

	caller := keyfuncs.Header("X-User")
	guard := httplock.New(p.locks, caller,
		middleware.WithOutageWait(5*time.Second), middleware.WithObserver(s.events.Observe),
		middleware.WithJoin(p.sharer), middleware.WithReplay(p.recorder),
		middleware.WithResume(resume.New(p.redis), caller), middleware.WithQuota(newBudget(p.redis)))
	srv := sitetest.Serve(s.t, guard(http.HandlerFunc(s.chat)), false)
	return func(user int, changes ...sitetest.Change) sitetest.Answer {
		return sitetest.Post(srv.Client(), srv.URL, append(changes, sitetest.Set("X-User", fmt.Sprint(user)))...)
	}
}

// newBudget allows one request per user, so a reservation that the stall leaves behind causes a 429.
func newBudget(store *redislock.Locker) *quota.Budget {
	return quota.New(store, keyfuncs.Header("X-User"), func(*http.Request) []quota.Limit {
		return []quota.Limit{tokenLimit, quota.Requests(1, time.Hour)}
	})
}

func (s *service) chat(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Content-Type", "text/event-stream")
	fmt.Fprintf(w, `data: {"choices":[{"delta":{"content":"run %d"}}]}`+"\n\n", s.runs.Add(1))
	_ = http.NewResponseController(w).Flush()
	time.Sleep(200 * time.Millisecond)
	fmt.Fprintf(w, `data: {"choices":[{"delta":{},"finish_reason":"stop"}],"usage":{"prompt_tokens":1,"completion_tokens":%d,"total_tokens":%d}}`+
		"\n\ndata: [DONE]\n\n", tokensPerRun-1, tokensPerRun)
}

func TestStallFailsNoRequestAndLosesNothing(t *testing.T) {
	for name, start := range backends {
		t.Run(name, func(t *testing.T) {
			s, server := &service{t: t}, redistest.Start(t)
			addr, configure := s.proxy(server.Addr()), start(s)
			first, second := s.startPod(addr, configure), s.startPod(addr, configure)

			keyed := sitetest.Set("Idempotency-Key", "k")
			require.Equal(t, http.StatusOK, first(-1, keyed).StatusCode) // opens the connections
			require.Equal(t, http.StatusOK, second(-2, keyed).StatusCode)
			s.runs.Store(0)

			var clients sync.WaitGroup
			var answers [users][3]sitetest.Answer // a request, and its duplicate on each pod
			time.AfterFunc(stallAfter, func() { s.hold(true) })
			time.AfterFunc(stallAfter+stallFor, func() { s.hold(false) })
			for user := range users {
				clients.Go(func() { answers[user][0] = first(user, keyed) })
				clients.Go(func() { answers[user][1] = first(user, keyed) })
				clients.Go(func() { answers[user][2] = second(user, keyed) })
				time.Sleep(interval)
			}
			clients.Wait()

			budget := newBudget(sitetest.OpenLocks(t, server))
			for user := range users {
				clients.Go(func() {
					retry := second(user, keyed)
					assert.Contains(t, retry.Text, "[DONE]", "retry of user %d", user)
					for i, a := range answers[user] {
						assert.NoError(t, a.Err, "request %d of user %d", i, user)
						assert.Equal(t, retry.Text, a.Text, "request %d of user %d", i, user)
					}

					_, id, _ := strings.Cut(retry.Text, "id: ")
					id, _, _ = strings.Cut(id, "\n")
					assert.Contains(t, second(user, sitetest.Set("Last-Event-ID", id)).Text, "[DONE]", "log of user %d", user)

					var exceeded *quota.ExceededError
					if _, err := budget.Reserve(t.Context(), fmt.Sprint(user), []quota.Limit{tokenLimit}, 10_001); assert.ErrorAs(t, err, &exceeded) {
						assert.EqualValues(t, tokensPerRun, 10_000-exceeded.Left, "charge of user %d", user)
					}
				})
			}
			clients.Wait()

			for _, e := range guardtest.Of[lock.Denied](&s.events) {
				t.Errorf("user %s, after %v: denied: %s: %v", e.Key, e.Wait, e.Reason, e.Err)
			}
			assert.EqualValues(t, users, s.runs.Load())
			assert.Empty(t, guardtest.Of[lock.Unprotected](&s.events), "%v", guardtest.Of[lock.Degraded](&s.events))
		})
	}
}

// A payFunc sends the payment for an order. The order is also the Idempotency-Key.
type payFunc func(order string, changes ...sitetest.Change) sitetest.Answer

// servePayments starts a pod with the payments preset. store can be nil.
func servePayments(t *testing.T, locks, store lock.Locker, handler http.HandlerFunc) payFunc {
	guard, err := preset.Payments(locks, preset.PaymentsConfig{User: keyfuncs.Header("X-User"), Resource: keyfuncs.Header("Order"), Store: store})
	require.NoError(t, err)
	srv := sitetest.Serve(t, httplock.Wrap(guard)(handler), false)
	return func(order string, changes ...sitetest.Change) sitetest.Answer {
		changes = append([]sitetest.Change{sitetest.Set("Order", order), sitetest.Set("Idempotency-Key", order)}, changes...)
		a := sitetest.Post(srv.Client(), srv.URL, changes...)
		a.Response = cmp.Or(a.Response, new(http.Response))
		return a
	}
}

// At half of the capacity, the backlog of a 4 s stall needs 4 s to drain. Retries and clean-ups
// must not prolong that by much.
func TestBusyStoreRecoversFromAStall(t *testing.T) {
	const perSecond, stall, recovery = 33, 4 * time.Second, 5 * time.Second
	lockers := maps.Clone(backends)
	lockers["quorum"] = func(s *service) func(*pod) {
		var masters []redis.UniversalClient
		for _, server := range redistest.StartMasters(s.t, 3) {
			masters = append(masters, opened(redis.NewClient(&redis.Options{Addr: s.proxy(server.Addr())}), nil)(s.t))
		}
		return func(p *pod) { p.locks = opened(redislock.NewQuorum(masters))(s.t) }
	}

	for name, start := range lockers {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := &service{t: t}
			p := &pod{client: opened(redis.NewClient(&redis.Options{Addr: s.proxy(redistest.Start(t).Addr())}), nil)(t)}
			p.redis = opened(redislock.New(p.client))(t)
			start(s)(p)
			var store lock.Locker
			if _, ok := p.locks.(*zklock.Locker); ok {
				store = p.redis
			}
			pay := servePayments(t, p.locks, store, func(http.ResponseWriter, *http.Request) {})

			var clients sync.WaitGroup
			defer clients.Wait()
			send := func(d time.Duration, check func(sitetest.Answer)) {
				for range int(d.Seconds() * perSecond) {
					clients.Go(func() { check(pay(rand.Text())) })
					time.Sleep(time.Second / perSecond)
				}
			}
			mustSucceed := func(a sitetest.Answer) { assert.Equal(t, http.StatusOK, a.StatusCode, a.Text) }
			mayFail := func(sitetest.Answer) {}

			send(time.Second, mayFail) // opens the connections and loads the scripts
			clients.Wait()

			var before []int
			for _, proxy := range s.proxies {
				before = append(before, proxy.Received())
			}
			send(time.Second, mustSucceed)
			clients.Wait()
			for i, proxy := range s.proxies {
				proxy.Throttle(2 * (proxy.Received() - before[i]))
			}

			s.hold(true)
			send(stall, mayFail)
			s.hold(false)
			send(recovery, mayFail)
			send(2*time.Second, mustSucceed)
		})
	}
}
