package redislockers_test

import (
	"context"
	"fmt"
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
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// maxRefusalTime is the limit for a refusal while one master is down.
const maxRefusalTime = 250 * time.Millisecond

func stop(link *bubble.Link) {
	link.Refuse()
	link.Cut()
}

// startWarmPod starts a pod that has connected to each master, and is in the same zone.
func startWarmPod(t *testing.T, kind string, ms masters) (*pod, []*bubble.Link) {
	clients, links := ms.connect(t)
	p := startPod(t, kind, clients...)
	require.Equal(t, 1, tryTogether(t, "warm-up", p))

	for _, link := range links {
		link.Delay(withinZone, withinZone)
	}
	return p, links
}

// callEvery starts count concurrent calls with a pause between them. It returns the longest duration of a call.
func callEvery(pause time.Duration, count int, call func(i int)) time.Duration {
	durations := make([]time.Duration, count)
	var calls sync.WaitGroup
	for i := range count {
		calls.Go(func() {
			start := time.Now()
			call(i)
			durations[i] = time.Since(start)
		})
		time.Sleep(pause)
	}
	calls.Wait()
	return slices.Max(durations)
}

// startPodWithSplitVotes gives the key "job" to a holder on two of three masters, and stops one of
// those two. Each try of the returned pod then seems to win a split vote, and repeats its attempt.
func startPodWithSplitVotes(t *testing.T, kind string) *pod {
	masters := startMasters(t, 3)
	p, links := startWarmPod(t, kind, masters)
	masters.setTokens(t, kind, "", "x", "x")

	stop(links[2])
	require.ErrorIs(t, p.try(t.Context(), "job"), lock.ErrBusy) // opens the circuit breaker
	return p
}

func TestRepeatsDoNotMakeTheTriesOfAPodQueue(t *testing.T) {
	forEachKind(t, func(t *testing.T, kind string) {
		p := startPodWithSplitVotes(t, kind)

		for name, options := range map[string]func(i int) lock.Options{
			"plain":          func(int) lock.Options { return lock.Options{} },
			"the same work":  func(int) lock.Options { return lock.Options{Work: "a"} },
			"different work": func(i int) lock.Options { return lock.Options{Work: fmt.Sprint(i), Interrupt: true} },
		} {
			longest := callEvery(10*time.Millisecond, 40, func(i int) {
				_, err := p.locks.Acquire(t.Context(), "job", options(i))
				assert.ErrorIs(t, err, lock.ErrBusy, name)
			})
			assert.Less(t, longest, maxRefusalTime, name)
		}
	})
}

func TestCancelledTriesDoNotStarveOtherTries(t *testing.T) {
	forEachKind(t, func(t *testing.T, kind string) {
		p := startPodWithSplitVotes(t, kind)

		longest := callEvery(2*time.Millisecond, 500, func(i int) {
			if i%20 == 0 {
				assert.ErrorIs(t, p.try(t.Context(), "job"), lock.ErrBusy)
				return
			}

			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
			defer cancel()
			assert.Error(t, p.try(ctx, "job"))
		})
		assert.Less(t, longest, maxRefusalTime)
	})
}

// Concurrent tries share one call. If that call is cancelled, a try must not depend on a second call,
// because each cancellation can make the try miss a refusal.
func TestTryGetsTheNextRefusalDespiteTwoCancelledTries(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		masters := startMasters(t, 3)
		masters.setTokens(t, "redislock", "", "x", "y") // Each try wins the split vote, and makes four attempts.
		clients, links := masters.connect(t)
		attempts := make(chan struct{}, 10)
		clients[0].AddHook(hook{before: func(_ context.Context, args []any) {
			if isAcquire(args) {
				attempts <- struct{}{}
			}
		}})
		p := startPod(t, "redislock", clients...)
		require.Equal(t, 1, tryTogether(t, "warm-up", p))
		for len(attempts) > 0 {
			<-attempts
		}
		for _, link := range links {
			link.Delay(withinZone, withinZone)
		}

		var tries sync.WaitGroup
		startTry := func(want error) context.CancelFunc {
			ctx, cancel := context.WithCancel(t.Context())
			tries.Go(func() { assert.ErrorIs(t, p.try(ctx, "job"), want) })
			synctest.Wait()
			return cancel
		}

		startTry(lock.ErrBusy) // makes the attempts
		<-attempts
		cancelFirst := startTry(context.Canceled)
		startTry(lock.ErrBusy) // shares the previous call

		<-attempts
		cancelSecond := startTry(context.Canceled)
		cancelFirst()

		<-attempts
		<-attempts
		cancelSecond()

		tries.Wait()
		assert.Zero(t, len(attempts), "further attempts")
	})
}

func TestTryDoesNotShareAnOlderRefusal(t *testing.T) {
	for _, work := range []string{"", "a"} {
		bubble.Test(t, func(t *testing.T) {
			masters := startMasters(t, 3)
			p, links := startWarmPod(t, "redislock", masters)
			masters.setTokens(t, "redislock", "x", "x", "x")
			for _, link := range links {
				link.Delay(withinZone, betweenZones)
			}

			go func() { assert.ErrorIs(t, p.try(t.Context(), "job"), lock.ErrBusy) }()
			time.Sleep(2 * withinZone) // The refusals are on their way.
			masters.setTokens(t, "redislock", "", "", "")

			lease, err := p.locks.Acquire(t.Context(), "job", lock.Options{Work: work})
			require.NoError(t, err)
			assert.NoError(t, lease.Release(t.Context()))
		})
	}
}

func TestFallbackDoesNotRunBesideAHolderWhenOneMasterFails(t *testing.T) {
	for name, tt := range map[string]struct {
		tokens []string // by master; the last master fails
		fail   func(*bubble.Link)
	}{
		"one of three stops":        {[]string{"x", "x", "x"}, stop},
		"one of three falls silent": {[]string{"x", "x", "x"}, (*bubble.Link).Silence},
		"one of five stops":         {[]string{"", "x", "x", "x", "x"}, stop},
		"one of five falls silent":  {[]string{"", "x", "x", "x", "x"}, (*bubble.Link).Silence},
	} {
		t.Run(name, func(t *testing.T) {
			forEachKind(t, func(t *testing.T, kind string) {
				masters := startMasters(t, len(tt.tokens))
				p, links := startWarmPod(t, kind, masters)
				masters.setTokens(t, kind, tt.tokens...)

				fallback := middleware.WithFallback(memlock.New())
				guard := func(wait time.Duration) http.Handler {
					return httplock.New(p.locks, keyfuncs.Const("job"), fallback, middleware.WithWait(wait))(http.NotFoundHandler())
				}
				tries, waits := guard(0), guard(10*time.Millisecond)

				// The requests continue until the circuit breaker has opened.
				callEvery(50*time.Millisecond, 30, func(i int) {
					if i == 2 {
						tt.fail(links[len(links)-1])
					}
					handler := tries
					if i%5 == 4 {
						handler = waits
					}

					response := httptest.NewRecorder()
					handler.ServeHTTP(response, httptest.NewRequest(http.MethodPost, "/", nil))
					assert.Equal(t, http.StatusTooManyRequests, response.Code, "request %d", i)
				})
			})
		})
	}
}

// The failing master refuses a try, but never confirms the clean-up of an earlier call.
func TestKeyIsBusyIfAMasterFallsSilentAfterItsRefusal(t *testing.T) {
	for name, token := range map[string]string{"for the holder": "x", "for the earlier call": ""} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				masters := startMasters(t, 3)
				p, links := startWarmPod(t, "redislock", masters)
				masters.setTokens(t, "redislock", "x", "x", token)
				abandonCall(t, p, links[2])

				links[1].Delay(betweenZones, betweenZones) // The failing master replies before this one.
				time.AfterFunc(betweenZones, links[2].Silence)
				start := time.Now()
				assert.ErrorIs(t, p.try(t.Context(), "job"), lock.ErrBusy)
				assert.Less(t, time.Since(start), maxRefusalTime)
			})
		})
	}
}

func TestAbandonedCallDoesNotMakeAFreeKeyBusy(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		masters := startMasters(t, 3)
		p, links := startWarmPod(t, "redislock", masters)
		abandonCall(t, p, links[1], links[2])
		require.True(t, masters[2].Servers[0].Exists(lockOf["redislock"]))

		assert.NoError(t, p.try(t.Context(), "job"))
	})
}

// abandonCall cancels a call whose command has run on the masters of links. The removal of its
// token from those masters is still pending when abandonCall returns.
func abandonCall(t *testing.T, p *pod, links ...*bubble.Link) {
	const cleanupDelay = 100 * time.Millisecond
	delay := func(requests, replies time.Duration) {
		for _, link := range links {
			link.Delay(requests, replies)
		}
	}

	delay(0, betweenZones)
	time.AfterFunc(withinZone, func() { delay(cleanupDelay, withinZone) })
	ctx, cancel := context.WithTimeout(t.Context(), 3*withinZone)
	defer cancel()
	_, err := p.locks.Acquire(ctx, "job", lock.Options{Wait: time.Minute})
	require.ErrorIs(t, err, context.DeadlineExceeded)

	time.Sleep(cleanupDelay / 5)
	delay(withinZone, withinZone)
}
