package quota_test

import (
	"context"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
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

// plans maps each user to its limits. The budget plan has a calendar limit, and the rate plan has
// a sliding window.
var plans = map[string][]quota.Limit{
	"budget": {quota.Tokens(1000, quota.PerMonth(nil)), quota.Concurrent(5)},
	"rate":   {quota.Requests(5, time.Hour)},
}

// An openStream is a handler that runs until settle is called.
type openStream struct {
	end     chan struct{}
	settled chan error
}

// settle makes the handler settle seven tokens, and returns the result.
func (s openStream) settle() error {
	close(s.end)
	return <-s.settled
}

// A linkedPod is a site in a bubble, with its own Locker.
type linkedPod struct {
	*site
	link    *bubble.Link
	budget  *quota.Budget
	streams map[string]openStream // by path
}

// newLinkedPod starts a pod on which a request reserves ten tokens and settles one.
func newLinkedPod(t *testing.T, store *bubble.Store) linkedPod {
	p := linkedPod{link: store.NewLink(), streams: make(map[string]openStream)}
	locks := openLinked(t, p.link)
	limits := func(r *http.Request) []quota.Limit { return plans[r.Header.Get("X-User")] }
	estimate := quota.WithEstimate(func(*http.Request, []byte) quota.Estimate { return quota.Estimate{Prompt: 10} })
	p.budget = quota.New(locks, keyfuncs.Header("X-User"), limits, estimate)

	p.site = serve(t, setup{
		bubbled: true, locks: locks, budget: p.budget,
		guard: []middleware.Option{middleware.WithFallback(memlock.New())},
		handler: func(_ http.ResponseWriter, r *http.Request) {
			reserved, _ := quota.From(r.Context())
			if s, ok := p.streams[r.URL.Path]; ok {
				<-s.end
				s.settled <- reserved.Settle(r.Context(), 7)
			} else {
				_ = reserved.Settle(r.Context(), 1) // The test checks the counters instead.
			}
		},
	})
	return p
}

// stream starts a request of the budget plan, and returns when its handler runs.
func (p linkedPod) stream(key string) openStream {
	synctest.Wait()
	s := openStream{make(chan struct{}), make(chan error)}
	p.streams[key] = s
	go p.send(user("budget"), path(key))
	synctest.Wait()
	return s
}

// spent returns the usage of the plan's first limit.
func (p linkedPod) spent(plan string) int {
	return used(p.t, p.budget, quota.Account{Subject: plan}, plans[plan][0])
}

func disconnect(link *bubble.Link) {
	link.Refuse()
	link.Cut()
}

// Redis fails and recovers while streams are open. Requests with a calendar limit are rejected,
// the first within a second and later ones immediately. Each process enforces rate limits
// locally. After the outage, the counters in Redis apply again, including settlements made during
// the outage.
func TestOutageRejectsBudgetsAndLimitsRatesLocally(t *testing.T) {
	for name, tt := range map[string]struct {
		begin     func(*bubble.Link)
		losesData bool
	}{
		"silent":           {(*bubble.Link).Silence, false},
		"down":             {disconnect, false},
		"down, loses data": {disconnect, true},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				store := bubble.NewStore(t, bubble.Single)
				pods := []linkedPod{newLinkedPod(t, store), newLinkedPod(t, store)}

				for _, p := range pods {
					for plan := range plans {
						assert.Equal(t, http.StatusOK, p.get(user(plan)).StatusCode)
					}
				}
				during, after := pods[0].stream("/during"), pods[0].stream("/after")
				assert.Equal(t, 2+2*10, pods[0].spent("budget"))

				for _, p := range pods {
					tt.begin(p.link)
				}
				for _, p := range pods {
					for _, limit := range []time.Duration{time.Second, 0} {
						start := time.Now()
						a := p.get(user("budget"))
						assert.LessOrEqual(t, time.Since(start), limit)
						assert.Equal(t, http.StatusServiceUnavailable, a.StatusCode)
						assert.Contains(t, a.Text, "the quota service is unavailable")
						assert.NotEmpty(t, a.Header.Get("Retry-After"))
					}

					_, err := p.budget.Reserve(t.Context(), "budget", plans["budget"], 1)
					assert.ErrorIs(t, err, lock.ErrUnavailable)
					assert.Empty(t, guardtest.Of[lock.FallbackBegan](&p.seen), "no request may use the fallback")

					for range 5 {
						assert.Equal(t, http.StatusOK, p.get(user("rate")).StatusCode)
					}
					assert.Contains(t, p.get(user("rate")).Text, middleware.RateLimited)
					assert.Len(t, guardtest.Of[lock.FallbackBegan](&p.seen), 1)
				}

				assert.ErrorIs(t, during.settle(), lock.ErrUnavailable)
				time.Sleep(quota.TTL / 2) // Renewals fail, too.
				tokens, requests := 2+7+10, 2
				if tt.losesData {
					store.Servers[0].FlushAll()
					tokens, requests = 0, 0
				}

				for _, p := range pods {
					p.link.Resume()
				}
				time.Sleep(2 * time.Second)

				for _, p := range pods {
					assert.Equal(t, http.StatusOK, p.get(user("budget")).StatusCode)
				}
				assert.Equal(t, tokens+2, pods[1].spent("budget"))

				if err := after.settle(); tt.losesData {
					assert.ErrorIs(t, err, quota.ErrLapsed)
				} else {
					assert.NoError(t, err)
					tokens += 7 - 10
				}
				assert.Equal(t, tokens+2, pods[1].spent("budget"))
				assert.Zero(t, used(t, pods[1].budget, quota.Account{Subject: "budget"}, quota.Concurrent(5)))

				assert.Equal(t, http.StatusOK, pods[0].get(user("rate")).StatusCode)
				assert.Equal(t, requests+1, pods[1].spent("rate"))
			})
		})
	}
}

// Redis cannot distinguish a dead pod from one that is paused or unreachable.
func TestUnreachablePodLosesItsSlotsAndIsChargedItsEstimatesUntilItSettles(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := bubble.NewStore(t, bubble.Single)
		link, account := store.NewLink(), quota.Account{Subject: "u"}
		unreachable, other := newBudget(openLinked(t, link)), newBudget(openLinked(t, store.NewLink()))
		slots, tokens := quota.Concurrent(2), quota.Tokens(1000, month)

		reserveTwice := func(b *quota.Budget, n int64) (both [2]*quota.Reservation) {
			for i := range both {
				r, err := b.Reserve(t.Context(), "u", []quota.Limit{slots, tokens}, n)
				require.NoError(t, err)
				t.Cleanup(func() { _ = r.Cancel(context.Background()) })
				both[i] = r
			}
			return both
		}

		late := reserveTwice(unreachable, 100)
		disconnect(link)
		time.Sleep(quota.TTL - time.Millisecond)
		require.Equal(t, 2, used(t, other, account, slots))

		time.Sleep(time.Millisecond)
		reserveTwice(other, 10)
		require.Equal(t, 2*100+2*10, used(t, other, account, tokens))

		link.Resume()
		time.Sleep(2 * time.Second)
		for _, r := range late {
			require.NoError(t, r.Settle(t.Context(), 5))
		}
		require.Equal(t, 2*5+2*10, used(t, other, account, tokens))
		require.Equal(t, 2, used(t, other, account, slots), "the slots of the other pod")
	})
}

// If Reserve fails after Redis has made the reservation, the caller does no work. The reservation
// must not be charged or keep a slot.
func TestLostReservationsCostNothing(t *testing.T) {
	for name, fault := range map[string]func(*bubble.Link){"late reply": (*bubble.Link).HoldReplies, "late command": (*bubble.Link).Silence} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				link, account := bubble.NewStore(t, bubble.Single).NewLink(), quota.Account{Subject: "u"}
				b, limits := newBudget(openLinked(t, link)), plans["budget"]
				warm, err := b.Reserve(t.Context(), "u", limits, 1) // opens the connection, and loads the script
				require.NoError(t, err)
				require.NoError(t, warm.Settle(t.Context(), 1))

				fault(link)
				_, err = b.Reserve(t.Context(), "u", limits, 100)
				require.ErrorIs(t, err, lock.ErrUnavailable)
				link.Resume()
				time.Sleep(2 * time.Second)
				require.Equal(t, 1, used(t, b, account, limits[0]))
				require.Zero(t, used(t, b, account, limits[1]))
			})
		})
	}
}

func TestLateCopyOfARepeatedReservationCostsNothing(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link, account := bubble.NewStore(t, bubble.Single).NewLink(), quota.Account{Subject: "u"}
		b, limits := newBudget(openLinked(t, link)), plans["budget"]
		warm, err := b.Reserve(t.Context(), "u", limits, 1) // opens the connection, and loads the script
		require.NoError(t, err)
		require.NoError(t, warm.Settle(t.Context(), 1))

		time.Sleep(time.Second)
		link.SilenceOpen()
		r, err := b.Reserve(t.Context(), "u", limits, 100)
		require.NoError(t, err, "the second attempt uses a new connection")
		require.NoError(t, r.Settle(t.Context(), 7))
		link.Resume()
		time.Sleep(time.Second)
		require.Equal(t, 8, used(t, b, account, limits[0]))
		require.Zero(t, used(t, b, account, limits[1]))
	})
}

func TestAllScopesAreSettledAfterAnOutage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		b := budgetFor(t, openRedsync(t, link.Client()), threeScopes(plenty, plenty, plenty))
		job := quota.Job{Model: "flat", Limits: map[quota.Account][]quota.Limit{userAccount: {plenty}, serviceAccount: {plenty}}}
		r, err := b.ReserveJob(t.Context(), job)
		require.NoError(t, err)

		disconnect(link)
		require.ErrorIs(t, r.Settle(t.Context(), 7), lock.ErrUnavailable)

		link.Resume()
		time.Sleep(2 * time.Second)
		require.Equal(t, 14, used(t, b, userAccount, plenty))
		require.Equal(t, 14, used(t, b, serviceAccount, plenty))
	})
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
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		store := openLinked(t, link)
		s := serve(t, setup{
			bubbled: true, budget: quota.New(store, keyfuncs.Path, always(quota.Requests(10, time.Minute))),
			handler: func(http.ResponseWriter, *http.Request) { disconnect(link) },
		})

		require.Equal(t, http.StatusOK, s.get().StatusCode)
		require.Empty(t, s.seen.Problems(), "the charge is still pending")

		require.NoError(t, store.Close())
		require.Equal(t, "quota/charge_lost", s.seen.Problems())
	})
}
