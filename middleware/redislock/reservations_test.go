package redislock_test

import (
	"context"
	"crypto/rand"
	"io"
	mathrand "math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/reservations"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// These limits are too high for a test to reach.
var (
	manyRequests = reservations.Limit{Name: "requests/1h", Kind: reservations.Requests, N: 1_000_000, Length: time.Hour}
	manyTokens   = reservations.Limit{Name: "tokens/1h", Kind: reservations.Tokens, N: 1_000_000_000, Length: time.Hour}
	manySlots    = reservations.Limit{Name: "slots", Kind: reservations.Slots, N: 1_000_000}
)

func reservationOf(tokens int64, limits ...reservations.Limit) reservations.Reservation {
	return reservations.Reservation{ID: rand.Text(), Limits: limits, Tokens: tokens, TTL: time.Minute}
}

func reserve(t *testing.T, s reservations.Store, subject string, r reservations.Reservation) reservations.Reply {
	t.Helper()
	reply, err := s.Reserve(t.Context(), subject, r)
	require.NoError(t, err)
	require.Equal(t, -1, reply.Denied)
	return reply
}

// spent returns the tokens that are charged to manyTokens, and the slots in use.
func spent(t *testing.T, s reservations.Store, subject string) (tokens, slots int64) {
	t.Helper()
	tokensUp, slotsUp := manyTokens, manySlots
	tokensUp.N, slotsUp.N = 0, 0 // the Look is denied, so it does not count itself
	reply, err := s.Look(t.Context(), subject, reservationOf(1, tokensUp, slotsUp))
	require.NoError(t, err)
	return reply.Standings[0].Spent, reply.Standings[1].Spent
}

func requireSpent(t *testing.T, s reservations.Store, subject string, wantTokens, wantSlots int64) {
	t.Helper()
	tokens, slots := spent(t, s, subject)
	require.Equal(t, wantTokens, tokens, "tokens")
	require.Equal(t, wantSlots, slots, "slots")
}

// The number of limits does not affect the number of commands.
func TestReservationCallsTakeOneCommandAndKeysExpire(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	s := open(t, server.Client()).Reservations()
	month := time.Now().Add(-time.Hour)
	monthly := reservations.Limit{Name: "tokens/month", Kind: reservations.Tokens, N: 1_000_000, Calendar: [4]time.Time{
		month.AddDate(0, -1, 0), month, month.AddDate(0, 1, 0), month.AddDate(0, 2, 0),
	}}

	all := func(subject string, limits ...reservations.Limit) {
		r := reservationOf(10, limits...)
		reserve(t, s, subject, r)
		require.NoError(t, s.Settle(t.Context(), subject, r.ID, 5))
	}

	all("warm", manyTokens) // scripts are loaded
	m := server.Monitor(t)
	all("a", manyRequests, manyTokens, monthly, manySlots)
	calls := m.Stop().TopLevel().WithoutSetUp().Names()
	require.Equal(t, []string{"evalsha", "evalsha"}, calls)

	held := reservationOf(1, manySlots)
	reserve(t, s, "b", held)
	require.NoError(t, server.Client().ScriptFlush(t.Context()).Err())
	require.NoError(t, s.Renew(t.Context(), "b", held.ID, time.Hour))
	all("c", manyTokens)

	left := func(key string) time.Duration { return server.Client().PTTL(t.Context(), key).Val() }
	require.ElementsMatch(t, []string{
		"reqlock:{warm}:quota", "reqlock:{a}:quota", "reqlock:{b}:quota", "reqlock:{b}:quota:held", "reqlock:{c}:quota",
	}, server.Keys("*"))
	for key, window := range map[string]time.Duration{
		"reqlock:{a}:quota": time.Until(monthly.Calendar[2]), "reqlock:{b}:quota": time.Hour, "reqlock:{b}:quota:held": time.Hour, "reqlock:{c}:quota": time.Hour,
	} {
		require.Greater(t, left(key), window-time.Minute, key)
		require.Less(t, left(key), 3*window+time.Minute, key)
	}

	all("c", monthly)
	require.Greater(t, left("reqlock:{c}:quota"), time.Until(monthly.Calendar[2])-time.Minute, "a longer window is kept")

	before := left("reqlock:{a}:quota")
	all("a", manyTokens)
	require.Greater(t, left("reqlock:{a}:quota"), before-time.Minute, "a shorter window does not cut a longer one")
	require.ElementsMatch(t, []string{"requests/1h", "tokens/1h", "tokens/month"}, server.Client().HKeys(t.Context(), "reqlock:{a}:quota").Val())
}

// Several processes settle concurrently, and some reservations are settled twice. The
// total must equal the sum of the successful settlements, and no count may become
// negative.
func TestConcurrentSettlementsAddUpExactly(t *testing.T) {
	server := redistest.Start(t)
	var stores []reservations.Store
	for range 3 {
		stores = append(stores, open(t, server.Client()).Reservations())
	}

	var ledger, below, twice atomic.Int64
	watching := make(chan struct{})
	var watch, all sync.WaitGroup
	watch.Go(func() {
		for {
			select {
			case <-watching:
				return
			default:
				if tokens, slots := spent(t, stores[0], "subject"); tokens < 0 || slots < 0 {
					below.Add(1)
				}
			}
		}
	})

	for i := range 60 {
		all.Go(func() {
			random := mathrand.New(mathrand.NewPCG(uint64(i), 13))
			for range repeats(20) {
				r := reservationOf(random.Int64N(1000), manyTokens, manySlots)
				mine, other := stores[random.IntN(3)], stores[random.IntN(3)]
				reply, err := mine.Reserve(t.Context(), "subject", r)
				if !assert.NoError(t, err) || !assert.Equal(t, -1, reply.Denied) {
					return
				}

				used := random.Int64N(2000)
				switch random.IntN(4) {
				case 0:
					assert.NoError(t, other.Cancel(t.Context(), "subject", r.ID))
				case 1: // two concurrent settlements with different amounts
					errs := make(chan error, 2)
					settle := func(s reservations.Store, used int64) {
						err := s.Settle(t.Context(), "subject", r.ID, used)
						if err == nil {
							ledger.Add(used)
						}
						errs <- err
					}
					go settle(mine, used)
					go settle(other, used+1)
					if first, second := <-errs, <-errs; (first == nil) == (second == nil) {
						twice.Add(1)
					}
				default:
					assert.NoError(t, other.Settle(t.Context(), "subject", r.ID, used))
					ledger.Add(used)
				}
			}
		})
	}
	all.Wait()
	close(watching)
	watch.Wait()

	require.Zero(t, below.Load())
	require.Zero(t, twice.Load())
	requireSpent(t, stores[1], "subject", ledger.Load(), 0)
	require.Equal(t, []string{"tokens/1h"}, server.Client().HKeys(t.Context(), "reqlock:{subject}:quota").Val())
}

// reservationCalls returns a function for each Store method. The arguments are the IDs of
// existing reservations.
func reservationCalls(t *testing.T, s reservations.Store, settled, cancelled, renewed string) map[string]func() error {
	return map[string]func() error{
		"reserve": func() error {
			_, err := s.Reserve(t.Context(), "subject", reservationOf(1, manyTokens))
			return err
		},
		"look":   func() error { _, err := s.Look(t.Context(), "subject", reservationOf(1, manyTokens)); return err },
		"settle": func() error { return s.Settle(t.Context(), "subject", settled, 5) },
		"cancel": func() error { return s.Cancel(t.Context(), "subject", cancelled) },
		"renew":  func() error { return s.Renew(t.Context(), "subject", renewed, time.Minute) },
	}
}

// Failed settlements and cancellations are completed after the recovery.
func TestReservationCallsFailFastDuringAnOutageAndRecover(t *testing.T) {
	for name, begin := range networkOutages {
		runInBubble(t, name, func(t *testing.T, f *fake) {
			s := f.open().Reservations()
			settled, cancelled, renewed := reservationOf(100, manyTokens), reservationOf(200, manyTokens), reservationOf(400, manyTokens)
			for _, r := range []reservations.Reservation{settled, cancelled, renewed} {
				reserve(t, s, "subject", r)
			}

			begin(f)
			requireFailFast(t, reservationCalls(t, s, settled.ID, cancelled.ID, renewed.ID))

			f.link.Cut()
			f.heal()
			time.Sleep(2 * time.Second)
			requireSpent(t, s, "subject", 405, 1)
			require.NoError(t, s.Settle(t.Context(), "subject", renewed.ID, 0))
		})
	}
}

func TestReservationCallWithALostReplyTakesEffectOnce(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	s := openWarm(t, b).Reservations()
	reserve(t, s, "warm", reservationOf(1, manyTokens))

	first, second := reservationOf(60, manyTokens), reservationOf(30, manyTokens)
	for _, r := range []reservations.Reservation{first, second} {
		loseReply(t, b, func() error {
			reply, err := s.Reserve(t.Context(), "subject", r)
			assert.Equal(t, -1, reply.Denied)
			return err
		})
	}
	requireSpent(t, s, "subject", 90, 2)

	loseReply(t, b, func() error { return s.Renew(t.Context(), "subject", first.ID, time.Minute) })
	loseReply(t, b, func() error { return s.Settle(t.Context(), "subject", first.ID, 10) })
	requireSpent(t, s, "subject", 40, 1)

	loseReply(t, b, func() error { return s.Cancel(t.Context(), "subject", second.ID) })
	requireSpent(t, s, "subject", 10, 0)
	require.ErrorIs(t, s.Settle(t.Context(), "subject", first.ID, 10), reservations.ErrLapsed)
}

func TestDelayedReserveAfterADeniedRetryHasNoEffect(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	direct := open(t, server.Client()).Reservations()

	client := dial(t, server.Addr())
	var intercepted []any // arguments of the first script, which fails as if its connection had closed
	client.AddHook(roundTripHook(func(cmds []redis.Cmder) error {
		if intercepted != nil || !strings.HasPrefix(cmds[0].Name(), "eval") {
			return nil
		}
		intercepted = cmds[0].Args()
		cmds[0].SetErr(io.ErrUnexpectedEOF)
		return io.ErrUnexpectedEOF
	}))

	delayed := open(t, client).Reservations()
	limit := manyTokens
	limit.N = 100
	all := reservationOf(100, limit)
	reserve(t, direct, "subject", all)

	reply, err := delayed.Reserve(t.Context(), "subject", reservationOf(60, limit))
	require.NoError(t, err)
	require.Zero(t, reply.Denied)

	require.NoError(t, direct.Settle(t.Context(), "subject", all.ID, 0))
	eventually(t, func() bool { // the limit's counter and the reservation's tombstone
		return server.Client().HLen(t.Context(), "reqlock:{subject}:quota").Val() == 2
	})

	require.NoError(t, server.Client().Do(t.Context(), intercepted...).Err())
	requireSpent(t, direct, "subject", 0, 0)
}

func TestCancelledSettleReturnsTheCauseAndIsCompletedLater(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		s := f.openWith(f.pool(2)).Reservations()
		var all []reservations.Reservation
		for range 20 {
			r := reservationOf(10, manyTokens)
			reserve(t, s, "subject", r)
			all = append(all, r)
		}

		requireCancelledCallsReturnTheCause(t, f, len(all), func(ctx context.Context, i int) error {
			return s.Settle(ctx, "subject", all[i].ID, 1)
		})
		time.Sleep(2 * time.Second)
		requireSpent(t, s, "subject", 20, 0)
	})
}

func TestWrongKeyTypeAffectsOnlyItsSubject(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	seen := new(guardtest.Events)
	s := open(t, server.Client(), redislock.WithObserver(seen.Observe)).Reservations()
	require.NoError(t, server.Client().Set(t.Context(), "reqlock:{subject}:quota", "text", 0).Err())

	_, err := s.Reserve(t.Context(), "subject", reservationOf(1, manyTokens))
	require.ErrorIs(t, err, lock.ErrUnavailable)

	reserve(t, s, "other", reservationOf(1, manyTokens))
	require.Empty(t, guardtest.Of[lock.BackendFailed](seen))
	require.Empty(t, server.Keys("*:held")[1:], "the failed call must leave no partial reservation")

	_, err = s.Reserve(t.Context(), "subject", reservationOf(1, manyTokens))
	require.ErrorIs(t, err, lock.ErrUnavailable)
	reported := guardtest.Of[lock.Degraded](seen)
	require.Len(t, reported, 1, "the problem must be reported only once")
	require.Regexp(t, "reqlock:{subject}:quota: .*WRONGTYPE", reported[0].Err.Error())
}

func TestOutOfMemoryRefusesReserveButAllowsSettleAndRenew(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	s := open(t, server.Client()).Reservations()
	settled, renewed := reservationOf(60, manyTokens), reservationOf(30, manyTokens)
	reserve(t, s, "subject", settled)
	reserve(t, s, "subject", renewed)

	configure(t, server.Client(), "maxmemory 1")
	_, err := s.Reserve(t.Context(), "subject", reservationOf(1, manyTokens))
	require.ErrorIs(t, err, lock.ErrUnavailable)

	require.NoError(t, s.Settle(t.Context(), "subject", settled.ID, 10))
	require.NoError(t, s.Renew(t.Context(), "subject", renewed.ID, time.Minute))
	requireSpent(t, s, "subject", 40, 1)
}
