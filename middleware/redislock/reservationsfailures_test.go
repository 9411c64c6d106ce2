package redislock_test

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/reservations"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// askAll returns each question there is, of reservations that are there.
func askAll(t *testing.T, s reservations.Store, settled, cancelled, renewed string) map[string]func() error {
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

// An outage is told as one, in a second once and then at once; it ends by itself, and by then
// what could not be settled or cancelled is.
func TestReservationsAndOutages(t *testing.T) {
	t.Parallel()
	for _, f := range []failure{blackHole, refused} {
		t.Run(f.name, func(t *testing.T) {
			b := startBackend(t)
			s := open(t, dial(t, b.line.Addr()), defaultTimeout).Reservations()
			settled, cancelled, renewed := reservationOf(100, manyTokens), reservationOf(200, manyTokens), reservationOf(400, manyTokens)
			for _, r := range []reservations.Reservation{settled, cancelled, renewed} {
				reserve(t, s, "subject", r)
			}
			f.begin(t, b)
			for name, ask := range askAll(t, s, settled.ID, cancelled.ID, renewed.ID) {
				start := time.Now()
				err := ask()
				requireUnavailable(t, err, time.Since(start))
				require.NotErrorIs(t, err, reservations.ErrLapsed, name)
				start = time.Now()
				require.ErrorIs(t, ask(), lock.ErrUnavailable, name)
				require.Less(t, time.Since(start), 100*time.Millisecond)
			}
			f.over(t, b)
			eventually(t, func() bool {
				r := reservationOf(1, manyTokens, manySlots)
				reply, err := s.Look(t.Context(), "subject", r)
				// The one that is reserved while it began may have been, twice.
				return err == nil && reply.Standings[0].Spent >= 405+1 && reply.Standings[0].Spent <= 407+1 && reply.Standings[1].Spent <= 3+1
			})
			require.NoError(t, s.Settle(t.Context(), "subject", renewed.ID, 0))
		})
	}
}

// A question whose reply is lost is asked again, and changes nothing twice.
func TestReservationsWhoseReplyIsLost(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	line := redistest.NewProxy(t, server.Addr())
	s := openWarm(t, server, line).Reservations()
	reserve(t, s, "warm", reservationOf(1, manyTokens))
	lose := func(ask func() error) {
		t.Helper()
		loseReply(t, server, line, ask)
	}
	has := func(wantTokens, wantSlots int64) {
		t.Helper()
		tokens, slots := spent(t, s, "subject")
		require.Equal(t, wantTokens, tokens)
		require.Equal(t, wantSlots, slots)
	}
	first, second := reservationOf(60, manyTokens), reservationOf(30, manyTokens)
	for _, r := range []reservations.Reservation{first, second} {
		lose(func() error {
			reply, err := s.Reserve(t.Context(), "subject", r)
			assert.Equal(t, -1, reply.Denied)
			return err
		})
	}
	has(90, 2)
	lose(func() error { return s.Renew(t.Context(), "subject", first.ID, time.Minute) })
	lose(func() error { return s.Settle(t.Context(), "subject", first.ID, 10) })
	has(40, 1)
	lose(func() error { return s.Cancel(t.Context(), "subject", second.ID) })
	has(10, 0)
	require.ErrorIs(t, s.Settle(t.Context(), "subject", first.ID, 10), reservations.ErrLapsed)
}

// A question that got stuck on its way, and was denied when it was asked again, reserves
// nothing when it arrives after all.
func TestReservationsThatArriveLate(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	near := open(t, server.Client()).Reservations()
	client := dial(t, server.Addr())
	var way stuck
	client.AddHook(&way)
	far := open(t, client).Reservations()
	limit := manyTokens
	limit.N = 100
	all := reservationOf(100, limit)
	reserve(t, near, "subject", all)

	reply, err := far.Reserve(t.Context(), "subject", reservationOf(60, limit))
	require.NoError(t, err)
	require.Zero(t, reply.Denied)
	require.NoError(t, near.Settle(t.Context(), "subject", all.ID, 0))
	eventually(t, func() bool { // the limit, and that the reservation is not to be made
		return server.Client().HLen(t.Context(), "reqlock:{subject}:quota").Val() == 2
	})
	require.NoError(t, server.Client().Do(t.Context(), way.first...).Err())
	tokens, slots := spent(t, near, "subject")
	require.Zero(t, tokens)
	require.Zero(t, slots)
}

// stuck is a hook that does not let the first script through, as if its connection had ended.
type stuck struct {
	first []any // the command
}

func (s *stuck) DialHook(next redis.DialHook) redis.DialHook { return next }

func (s *stuck) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return next
}

func (s *stuck) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		if s.first != nil || !strings.HasPrefix(cmd.Name(), "eval") {
			return next(ctx, cmd)
		}
		s.first = cmd.Args()
		cmd.SetErr(io.ErrUnexpectedEOF)
		return io.ErrUnexpectedEOF
	}
}

// A server that takes no writes until there is a master again, or its replicas are back, has
// not refused what it was asked: others can stand in until then, and what was to be settled
// or dropped is when that is over.
func TestStoresInAFailover(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct{ name, begin, over string }{
		{"READONLY", "replicaof 127.0.0.1 1", "replicaof no one"},
		{"NOREPLICAS", "min-replicas-to-write 1", "min-replicas-to-write 0"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			server := redistest.Start(t)
			l := open(t, server.Client())
			s, claims := l.Reservations(), l.Records()
			r := reservationOf(100, manyTokens)
			reserve(t, s, "subject", r)
			claim := func(fence uint64) (*records.Record, error) {
				return claims.Claim(t.Context(), record, records.Claim{Fence: fence, Data: "claim", Keep: time.Hour})
			}
			_, err := claim(1)
			require.NoError(t, err)

			configure(t, server.Client(), tt.begin)
			_, err = s.Reserve(t.Context(), "subject", reservationOf(1, manyTokens))
			require.ErrorContains(t, err, tt.name)
			require.ErrorIs(t, err, lock.ErrUnavailable)
			require.NotErrorIs(t, err, reservations.ErrRefused)
			require.ErrorIs(t, s.Settle(t.Context(), "subject", r.ID, 7), lock.ErrUnavailable)
			require.ErrorIs(t, claims.Drop(t.Context(), record, 1), lock.ErrUnavailable)

			configure(t, server.Client(), tt.over)
			eventually(t, func() bool {
				tokens, slots := spent(t, s, "subject")
				return tokens == 7 && slots == 0
			})
			eventually(t, func() bool {
				found, err := claim(2)
				return err == nil && found == nil
			})
		})
	}
}

// A connection that the server had closed is not an outage.
func TestReservationsOnCutConnections(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	line := redistest.NewProxy(t, server.Addr())
	seen := new(guardtest.Events)
	s := openWarm(t, server, line, redislock.WithObserver(seen.Observe)).Reservations()
	for range repeats(20) {
		r := reservationOf(10, manyTokens)
		line.CutAll()
		reserve(t, s, "subject", r)
		line.CutAll()
		require.NoError(t, s.Renew(t.Context(), "subject", r.ID, time.Minute))
		line.CutAll()
		require.NoError(t, s.Settle(t.Context(), "subject", r.ID, 1))
	}
	tokens, slots := spent(t, s, "subject")
	require.EqualValues(t, repeats(20), tokens)
	require.Zero(t, slots)
	require.Empty(t, guardtest.Of[lock.BackendFailed](seen))
}

// A caller whose context ends while it waits for a connection is told why that has; what it
// wanted settled is all the same.
func TestReservationsAndCallersWhoLeave(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	client := redis.NewClient(&redis.Options{Addr: b.line.Addr(), PoolSize: 2})
	t.Cleanup(func() { _ = client.Close() })
	s := open(t, client, defaultTimeout).Reservations()
	var all []reservations.Reservation
	for range 20 {
		r := reservationOf(10, manyTokens)
		reserve(t, s, "subject", r)
		all = append(all, r)
	}
	b.line.Hold(true)
	t.Cleanup(func() { b.line.Hold(false) })
	left := errors.New("left")
	ctx, leave := context.WithCancelCause(t.Context())
	errs := make(chan error, len(all))
	for _, r := range all {
		go func() { errs <- s.Settle(ctx, "subject", r.ID, 1) }()
	}
	leave(left)
	told := 0
	for range all {
		if err := receive(t, errs); errors.Is(err, left) {
			require.NotErrorIs(t, err, lock.ErrUnavailable)
			told++
		} else {
			require.ErrorIs(t, err, lock.ErrUnavailable)
		}
	}
	require.Greater(t, told, len(all)/2)
	b.line.Hold(false)
	eventually(t, func() bool {
		reply, err := s.Look(t.Context(), "subject", reservationOf(0, manyTokens, manySlots))
		return err == nil && reply.Standings[0].Spent == 20 && reply.Standings[1].Spent == 1
	})
}

// Where somebody has put something else in the place of a subject that one is unavailable,
// and others are not.
func TestReservationsOfAnotherType(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	seen := new(guardtest.Events)
	s := open(t, server.Client(), redislock.WithObserver(seen.Observe)).Reservations()
	require.NoError(t, server.Client().Set(t.Context(), "reqlock:{subject}:quota", "text", 0).Err())
	_, err := s.Reserve(t.Context(), "subject", reservationOf(1, manyTokens))
	require.ErrorIs(t, err, lock.ErrUnavailable)
	reserve(t, s, "other", reservationOf(1, manyTokens))
	require.Empty(t, guardtest.Of[lock.BackendFailed](seen))
	require.Empty(t, server.Keys("*:held")[1:], "nothing is half reserved")
	_, err = s.Reserve(t.Context(), "subject", reservationOf(1, manyTokens))
	require.ErrorIs(t, err, lock.ErrUnavailable)
	told := guardtest.Of[lock.Degraded](seen)
	require.Len(t, told, 1, "and not with each request")
	require.Regexp(t, "reqlock:{subject}:quota: .*WRONGTYPE", told[0].Err.Error())
}

// Out of memory nothing is reserved, and what is there is renewed and settled.
func TestReservationsOutOfMemory(t *testing.T) {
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
	tokens, slots := spent(t, s, "subject")
	require.EqualValues(t, 40, tokens)
	require.EqualValues(t, 1, slots)
}

// What is refused is one outage, though the lock and the looks work.
func TestRestrictedReservations(t *testing.T) {
	t.Parallel()
	for _, command := range []string{"zadd", "zcount"} {
		t.Run(command, func(t *testing.T) {
			t.Parallel()
			server, client := without(command).start(t)
			seen := new(guardtest.Events)
			l := open(t, client(), redislock.WithObserver(seen.Observe))
			s := l.Reservations()
			reserve(t, open(t, server.Client()).Reservations(), "other", reservationOf(1))
			deny := func() {
				t.Helper()
				_, err := s.Reserve(t.Context(), "other", reservationOf(1, manyTokens))
				require.ErrorIs(t, err, lock.ErrUnavailable)
			}
			deny()
			require.Regexp(t, "script"+saysWhatToAllow, guardtest.Await[lock.BackendFailed](t, seen).Err)
			for start := time.Now(); time.Since(start) < 2*time.Second; {
				_, err := s.Look(t.Context(), "subject", reservationOf(1, manyTokens))
				require.NoError(t, err)
				require.NoError(t, acquire(t, l, "key", lock.Options{}).Release(t.Context()))
				pause(10 * time.Millisecond)
			}
			deny()
			require.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)
			require.Empty(t, guardtest.Of[lock.BackendRecovered](seen))
		})
	}
}

// A Locker that is closed says so.
func TestReservationsEnd(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	l, err := redislock.New(server.Client(), unobserved, longTimeout)
	require.NoError(t, err)
	s := l.Reservations()
	r := reservationOf(1, manyTokens)
	reserve(t, s, "subject", r)
	require.NoError(t, l.Close())
	for name, ask := range askAll(t, s, r.ID, r.ID, r.ID) {
		require.ErrorIs(t, ask(), lock.ErrUnavailable, name)
	}
}

// Hooks of the given client see what is asked of reservations.
func TestHooksOfReservations(t *testing.T) {
	t.Parallel()
	client := redistest.Start(t).Client()
	var seen counter
	client.AddHook(&seen)
	s := open(t, client).Reservations()
	r := reservationOf(1, manyTokens)
	reserve(t, s, "subject", r)
	require.NoError(t, s.Settle(t.Context(), "subject", r.ID, 1))
	require.EqualValues(t, 2, seen.commands.Load())
}
