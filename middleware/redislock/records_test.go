package redislock_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/reservations"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/reservationstest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/recordstest"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// storeConformance runs the conformance suites of records and reservations on one back end.
func storeConformance(t *testing.T, openLocker func(*testing.T) *redislock.Locker) {
	t.Run("records", func(t *testing.T) {
		recordstest.Run(t, func(t *testing.T) records.Store { return openLocker(t).Records() })
	})
	t.Run("reservations", func(t *testing.T) {
		reservationstest.Run(t, func(t *testing.T) reservationstest.Opened {
			return reservationstest.Opened{Store: openLocker(t).Reservations(), Peer: openLocker(t).Reservations()}
		})
	})
}

// The Lockers have only the documented ACL rights, which must be enough for both stores.
func TestStoreConformance(t *testing.T) {
	t.Parallel()
	_, client := restriction{rights: documentedRights(t)}.start(t)
	storeConformance(t, func(t *testing.T) *redislock.Locker { return open(t, client()) })
}

var record = records.ID{Key: "key", Name: "name"}

func write(t *testing.T, s records.Store, id records.ID, data string) {
	t.Helper()
	written, err := s.Write(t.Context(), id, 1, data, time.Minute)
	require.NoError(t, err)
	require.True(t, written)
}

// recordCalls returns a function for each Store method.
func recordCalls(t *testing.T, s records.Store) map[string]func() error {
	return map[string]func() error{
		"get": func() error { _, err := s.Get(t.Context(), record); return err },
		"claim": func() error {
			_, err := s.Claim(t.Context(), record, records.Claim{Fence: 2, Keep: time.Minute})
			return err
		},
		"write": func() error { _, err := s.Write(t.Context(), record, 2, "", time.Minute); return err },
		"drop":  func() error { return s.Drop(t.Context(), record, 2) },
	}
}

// requireFailFast makes each call twice during an outage. The first call must fail within a
// second, and the second call immediately.
func requireFailFast(t *testing.T, calls map[string]func() error) {
	t.Helper()
	for name, call := range calls {
		start := time.Now()
		err := call()
		requireUnavailable(t, err, time.Since(start))
		require.NotErrorIs(t, err, reservations.ErrLapsed, name)
		requireFailNow(t, map[string]func() error{name: call})
	}
}

// networkOutages are the ways in which a network can fail.
var networkOutages = map[string]func(*fake){"silent": (*fake).silence, "refused": (*fake).disconnect}

// requireCancelledCallsReturnTheCause cancels n calls while the link is silent. A call that waits for
// a connection must return the context's cause. A command that was already sent runs until it times out.
func requireCancelledCallsReturnTheCause(t *testing.T, f *fake, n int, call func(ctx context.Context, i int) error) {
	t.Helper()
	f.silence()
	defer f.heal()

	ctx := cancelAfter(t, 10*time.Millisecond)
	errs := make(chan error, n)
	for i := range n {
		go func() { errs <- call(ctx, i) }()
		settle()
	}

	sent := 0
	for range n {
		err := <-errs
		if errors.Is(err, errCancelled) {
			require.NotErrorIs(t, err, lock.ErrUnavailable)
		} else {
			require.ErrorIs(t, err, lock.ErrUnavailable)
			sent++
		}
	}
	require.LessOrEqual(t, sent, 2, "one call for each connection")
}

func TestRecordCallsTakeOneCommandAndKeysExpire(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	s := open(t, server.Client()).Records()
	ctx := t.Context()

	all := func(id records.ID) {
		_, err := s.Claim(ctx, id, records.Claim{Fence: 1, Keep: time.Minute})
		require.NoError(t, err)
		write(t, s, id, "data")
		require.NoError(t, s.Drop(ctx, id, 1))
		_, err = s.Get(ctx, id)
		require.NoError(t, err)
	}

	all(record) // scripts are loaded
	m := server.Monitor(t)
	all(records.ID{Key: "other", Name: "name"})
	calls := m.Stop().TopLevel().WithoutSetUp()
	require.Len(t, calls.Named("evalsha"), 3)
	require.Len(t, calls.Named("get"), 1)
	require.Len(t, calls, 4)

	require.NoError(t, server.Client().ScriptFlush(ctx).Err())
	all(records.ID{Key: "another", Name: "name"})
	keys := server.Keys("*")
	require.NotEmpty(t, keys)
	for _, k := range keys {
		require.Positive(t, server.Client().PTTL(ctx, k).Val(), k)
	}
}

func TestRecordCallsFailFastDuringAnOutageAndRecover(t *testing.T) {
	for name, begin := range networkOutages {
		runInBubble(t, name, func(t *testing.T, f *fake) {
			s := f.open().Records()
			write(t, s, record, "data")

			begin(f)
			requireFailFast(t, recordCalls(t, s))

			f.link.Cut()
			f.heal()
			time.Sleep(time.Second)
			found, err := s.Get(t.Context(), record)
			require.NoError(t, err)
			require.Equal(t, "data", found.Data)
		})
	}
}

func TestCancelledRecordCallsReturnTheCause(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		s := f.openWith(f.pool(2)).Records()
		requireCancelledCallsReturnTheCause(t, f, 20, func(ctx context.Context, i int) (err error) {
			if i%2 == 0 {
				_, err = s.Get(ctx, record)
			} else {
				_, err = s.Claim(ctx, record, records.Claim{Fence: 2, Keep: time.Minute})
			}
			return err
		})
	})
}

// A claim gets no reply, and Drop fails during the same outage. The claim must be removed
// soon after the recovery, so that retries do not find an unknown outcome for long.
func TestClaimsAreDroppedAfterAnOutage(t *testing.T) {
	onEachTopology(t, func(t *testing.T, q fakes) {
		s := q.open().Records()
		write(t, s, records.ID{Key: "key", Name: "warm"}, "data")
		_, _ = s.Claim(t.Context(), records.ID{Key: "key", Name: "warm"}, records.Claim{Fence: 1, Keep: time.Hour})

		q.each((*fake).holdReplies)
		_, err := s.Claim(t.Context(), record, records.Claim{Fence: 7, Keep: time.Hour})
		require.ErrorIs(t, err, lock.ErrUnavailable)
		require.ErrorIs(t, s.Drop(t.Context(), record, 7), lock.ErrUnavailable)

		q.each((*fake).heal)
		time.Sleep(2 * time.Second)
		for _, f := range q {
			require.Regexp(t, "^d7 ", f.admin.Get(t.Context(), "reqlock:{key}:replay:name").Val())
		}

		found, err := s.Claim(t.Context(), record, records.Claim{Fence: 8, Keep: time.Hour})
		require.NoError(t, err)
		require.Nil(t, found)
	})
}

func TestDelayedClaimAfterItsDropHasNoEffect(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		s, direct := f.open().Records(), f.peer().Records()
		write(t, s, records.ID{Key: "key", Name: "warm"}, "data")

		f.silence()
		_, err := s.Claim(t.Context(), record, records.Claim{Fence: 7, Data: "the claim", Keep: time.Hour})
		require.ErrorIs(t, err, lock.ErrUnavailable)
		require.NoError(t, direct.Drop(t.Context(), record, 7))

		f.takeCalls()
		f.heal()
		settle()
		require.Contains(t, fmt.Sprint(f.takeScripts()), "the claim", "the delayed claim did not arrive")

		found, err := direct.Get(t.Context(), record)
		require.NoError(t, err)
		require.Nil(t, found)
		found, err = direct.Claim(t.Context(), record, records.Claim{Fence: 8, Keep: time.Hour})
		require.NoError(t, err)
		require.Nil(t, found)
	})
}

// A tombstone also rejects the result of an older attempt, so it lasts long only if that is necessary.
func TestOnlyADropThatFindsNoClaimLeavesALongTombstone(t *testing.T) {
	for name, c := range map[string]struct {
		claimArrived bool
		lifetime     time.Duration
	}{
		"claim arrived":    {true, 10 * time.Second},
		"claim on its way": {false, 2 * time.Minute},
	} {
		runInBubble(t, name, func(t *testing.T, f *fake) {
			s := f.open().Records()
			if c.claimArrived {
				_, err := s.Claim(t.Context(), record, records.Claim{Fence: 8, Keep: time.Hour})
				require.NoError(t, err)
			}
			writeOlderResult := func() bool {
				written, err := s.Write(t.Context(), record, 7, "late result", time.Hour)
				require.NoError(t, err)
				return written
			}

			require.NoError(t, s.Drop(t.Context(), record, 8))
			require.NoError(t, s.Drop(t.Context(), record, 8)) // as after a lost reply
			time.Sleep(c.lifetime - time.Second)
			require.False(t, writeOlderResult())

			time.Sleep(2 * time.Second)
			require.True(t, writeOlderResult())
		})
	}
}

// Claims must expire, because their owner may have died.
func TestClaimsExpire(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		s := f.open().Records()
		isFree := func(fence uint64) bool {
			found, err := s.Claim(t.Context(), record, records.Claim{Fence: fence, Keep: time.Minute})
			require.NoError(t, err)
			return found == nil
		}

		require.True(t, isFree(1))
		time.Sleep(time.Minute - time.Millisecond)
		require.False(t, isFree(2))
		time.Sleep(time.Millisecond)
		require.True(t, isFree(3))
	})
}

// The ACL forbids a command that one script needs.
func TestForbiddenStoreCommandIsReportedWithAdvice(t *testing.T) {
	t.Parallel()
	for command, refused := range map[string]string{"getrange": "claim", "zadd": "reserve", "zcount": "reserve"} {
		t.Run(command, func(t *testing.T) {
			server, client := without(command).start(t)
			seen := new(guardtest.Events)
			l := open(t, client(), redislock.WithObserver(seen.Observe))
			reserve(t, open(t, server.Client()).Reservations(), "subject", reservationOf(1)) // makes Reserve call ZCOUNT
			require.ErrorIs(t, storeCalls(t, l)[refused](), lock.ErrUnavailable)
			require.Regexp(t, "script"+aclAdvice, guardtest.Await[lock.BackendFailed](t, seen).Err)
		})
	}
}

// storeCalls returns a function for each method of the record store and the reservation store.
func storeCalls(t *testing.T, l *redislock.Locker) map[string]func() error {
	calls := recordCalls(t, l.Records())
	maps.Copy(calls, reservationCalls(t, l.Reservations(), "a", "b", "c"))
	return calls
}

// The server refuses a command that one script needs. Successful locks and reads between the
// refused calls must not end the outage.
func TestRefusedStoreCallsAreOneOutage(t *testing.T) {
	for _, tt := range []struct{ command, refused, allowed string }{
		{"getrange", "claim", "get"},
		{"zadd", "reserve", "look"},
	} {
		runInBubble(t, tt.command, func(t *testing.T, f *fake) {
			seen := new(guardtest.Events)
			l := f.open(redislock.WithObserver(seen.Observe))
			f.refuse(tt.command, "NOPERM")
			calls := storeCalls(t, l)

			require.ErrorIs(t, calls[tt.refused](), lock.ErrUnavailable)
			for range 5 {
				time.Sleep(time.Second)
				require.NoError(t, calls[tt.allowed]())
				release(t, acquire(t, l, "key", lock.Options{}))
			}

			require.ErrorIs(t, calls[tt.refused](), lock.ErrUnavailable)
			require.Len(t, guardtest.Of[lock.BackendFailed](seen), 1)
			require.Empty(t, guardtest.Of[lock.BackendRecovered](seen))
		})
	}
}

// A server without a master role or without enough replicas rejects writes only
// temporarily. The error must not be ErrRefused, so that a fallback can be used. Failed
// settlements and drops are completed afterwards.
func TestRefusedWritesDuringAFailoverAreATemporaryOutage(t *testing.T) {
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

func TestFailedSnapshotIsATemporaryOutage(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t, "save 3600 1")
	admin, ctx := server.Client(), t.Context()
	l := open(t, admin)
	id := records.ID{Key: "key", Name: "name"}
	_, err := l.Records().Claim(ctx, id, records.Claim{Fence: 1, Keep: time.Hour})
	require.NoError(t, err)

	obstacle := filepath.Join(admin.ConfigGet(ctx, "dir").Val()["dir"], "dump.rdb")
	require.NoError(t, os.Mkdir(obstacle, 0o700))
	require.NoError(t, admin.BgSave(ctx).Err())
	eventually(t, func() bool { return admin.Set(ctx, "probe", 1, 0).Err() != nil })

	_, err = l.Reservations().Reserve(ctx, "subject", reservations.Reservation{ID: "id", TTL: time.Minute})
	require.ErrorContains(t, err, "MISCONF")
	require.NotErrorIs(t, err, reservations.ErrRefused, "a permanent refusal disables the quota fallback")
	require.ErrorIs(t, l.Records().Drop(ctx, id, 1), lock.ErrUnavailable)

	require.NoError(t, os.Remove(obstacle))
	require.NoError(t, admin.Save(ctx).Err())
	eventually(t, func() bool {
		claim, err := l.Records().Get(ctx, id)
		return err == nil && claim == nil
	})
}
