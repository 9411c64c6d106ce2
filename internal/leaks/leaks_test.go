//go:build !race

package leaks_test

import (
	"context"
	"fmt"
	"net/http"
	"runtime"
	"runtime/debug"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/internal/stores/memrecords"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

const (
	roundTrip      = guardtest.RoundTrip // also the time of a payment
	moment         = 100 * time.Millisecond
	patienceHeader = "Patience" // the time after which the client leaves
)

var user = keyfuncs.Header("X-User")

// A site lets Ann pay, with a handler that honours its context. Bob's route has no guard, and is slow.
type site struct {
	client   *http.Client
	url      string
	flushes  bool
	rollback time.Duration
	paid     []string // the orders that the handler has paid
	problems guardtest.Events
}

func (s *site) pay(e exchange) {
	ctx := e.request().Context()
	if s.flushes {
		_ = http.NewResponseController(e.writer()).Flush()
	}
	if !base.Sleep(ctx, roundTrip) {
		time.Sleep(s.rollback)
		return
	}

	s.paid = append(s.paid, e.order())
	e.writer().Header().Set("Receipt", "ann")
	fmt.Fprint(e.writer(), "Ann's receipt")
	if s.flushes {
		_ = http.NewResponseController(e.writer()).Flush()
	}
}

func account(e exchange) {
	time.Sleep(10 * roundTrip)
	fmt.Fprintf(e.writer(), "%s has order %s", e.request().Header.Get("X-User"), e.order())
}

// post sends a request of a user, who disconnects when their patience ends.
func (s *site) post(name, path string, patience time.Duration) sitetest.Answer {
	ctx, disconnect := context.WithTimeout(context.Background(), patience)
	defer disconnect()
	return sitetest.Post(s.client, s.url+path, sitetest.Context(ctx), sitetest.Set("X-User", name),
		sitetest.Set("Idempotency-Key", "k"), sitetest.Set(patienceHeader, patience.String()))
}

type newGuard func(observe middleware.Option) (*middleware.Guard, error)

func guardOn(newLocker func() lock.Locker, opts ...middleware.Option) newGuard {
	return func(observe middleware.Option) (*middleware.Guard, error) {
		return middleware.NewGuard(newLocker(), user, append(opts, observe)...)
	}
}

func near() lock.Locker    { return memlock.New() }
func distant() lock.Locker { return guardtest.DistantLocker{Locker: memlock.New()} }

// busy returns a Locker on which another request holds Ann's key.
func busy() lock.Locker {
	locks := memlock.New()
	_, _ = locks.Acquire(context.Background(), "ann", lock.Options{})
	return locks
}

func payments(observe middleware.Option) (*middleware.Guard, error) {
	return preset.Payments(memlock.New(), preset.PaymentsConfig{User: user, Resource: user}, observe)
}

func distantRecords(observe middleware.Option) (*middleware.Guard, error) {
	store := guardtest.DistantStore{Store: memrecords.New(10, 1<<20, degrade.Problem{})}
	return middleware.NewGuard(memlock.New(), user, middleware.WithReplay(replay.NewWithStore(store, time.Hour)), observe)
}

// A scenario says what Ann's request is doing when she leaves.
type scenario struct {
	name     string
	guard    newGuard
	leaves   time.Duration
	rollback time.Duration // the time that a cancelled handler needs to return
	flushes  bool          // whether the handler flushes before and after the payment
	isRetry  bool          // whether Ann has already paid
	detaches bool          // whether an option lets the handler continue
}

var scenarios = []scenario{
	{name: "skipped guard", guard: guardOn(near, middleware.WithSkip(func(*http.Request) bool { return true })), leaves: roundTrip / 2},
	{name: "WithDetach", guard: guardOn(near, middleware.WithDetach(time.Minute)), leaves: roundTrip / 2, detaches: true},
	{name: "flushed", guard: guardOn(near, middleware.WithDetach(time.Minute)), leaves: roundTrip / 2, detaches: true, flushes: true},
	{name: "Payments", guard: payments, leaves: roundTrip / 2, detaches: true},
	{name: "slow rollback", guard: payments, leaves: roundTrip / 2, detaches: true, rollback: roundTrip},
	{name: "wait for the key", guard: guardOn(busy), leaves: roundTrip / 2},
	{name: "late grant", guard: guardOn(distant), leaves: roundTrip / 2},
	{name: "late release", guard: guardOn(distant), leaves: 2*roundTrip + roundTrip/2},
	{name: "late record", guard: distantRecords, leaves: roundTrip / 2, isRetry: true},
}

func TestNothingReachesTheNextUser(t *testing.T) {
	for _, stack := range stacks {
		for _, scenario := range scenarios {
			if scenario.flushes && !stack.flushes {
				continue
			}
			for name, serve := range protocols {
				t.Run(stack.name+"/"+scenario.name+"/"+name, func(t *testing.T) {
					bubble.Test(t, func(t *testing.T) { scenario.run(t, stack, serve) })
				})
			}
		}
	}
}

// sharePools lets Bob get what Ann has returned to a pool. A pool has a part for each processor, and a
// collection empties it. bubble.Test restores the number of processors.
func sharePools(t *testing.T) {
	runtime.GOMAXPROCS(1)
	percent := debug.SetGCPercent(-1)
	t.Cleanup(func() { debug.SetGCPercent(percent) })
}

func (sc scenario) run(t *testing.T, stack stack, serve protocol) {
	sharePools(t)
	s := &site{flushes: sc.flushes, rollback: sc.rollback}
	guard, err := sc.guard(middleware.WithObserver(s.problems.Observe))
	require.NoError(t, err)
	s.client, s.url = serve(t, stack.mount(shop{guard, s.pay, account}))
	if sc.isRetry {
		require.Equal(t, "Ann's receipt", s.post("ann", "/pay/1", time.Hour).Text)
	}

	require.Error(t, s.post("ann", "/pay/1", sc.leaves).Err)
	time.Sleep(moment)

	bob := s.post("bob", "/account/2", time.Hour)
	require.NoError(t, bob.Err)
	assert.Equal(t, http.StatusOK, bob.StatusCode)
	assert.Equal(t, "bob has order 2", bob.Text)
	assert.Empty(t, bob.Header.Get("Receipt"))
	assert.NotContains(t, s.paid, "2")

	switch {
	case sc.detaches && stack.pooled:
		assert.Empty(t, s.paid)
		assert.Contains(t, s.problems.Problems(), "guard/unsafe_goroutine")
	case sc.detaches:
		assert.Equal(t, []string{"1"}, s.paid)
		assert.Empty(t, s.problems.Problems())
	}
}
