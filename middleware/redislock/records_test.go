package redislock_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/reservations"
	"github.com/reqlock/reqlock/internal/testkit"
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
		watch := testkit.StartStopwatch()
		err := call()
		requireUnavailable(t, err, watch.Stop())
		require.NotErrorIs(t, err, reservations.ErrLapsed, name)
		watch = testkit.StartStopwatch()
		require.ErrorIs(t, call(), lock.ErrUnavailable, name)
		require.Less(t, watch.Stop(), 100*time.Millisecond, name)
	}
}

// requireCancelledCallsReturnTheCause cancels n calls while the proxy holds all commands. A
// call that waits for a connection must return the context's cause. A command that was already
// sent runs until it times out.
func requireCancelledCallsReturnTheCause(t *testing.T, proxy *redistest.Proxy, n int, call func(ctx context.Context, i int) error) {
	t.Helper()
	proxy.Hold(true)
	defer proxy.Hold(false)
	ctx, cancel := context.WithCancelCause(t.Context())
	errs := make(chan error, n)
	for i := range n {
		go func() { errs <- call(ctx, i) }()
	}
	cancel(errCancelled)
	cancelled := 0
	for range n {
		if err := receive(t, errs); errors.Is(err, errCancelled) {
			require.NotErrorIs(t, err, lock.ErrUnavailable)
			cancelled++
		} else {
			require.ErrorIs(t, err, lock.ErrUnavailable)
		}
	}
	require.Greater(t, cancelled, n/2)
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
	t.Parallel()
	for _, f := range []failure{blackHole, refused} {
		t.Run(f.name, func(t *testing.T) {
			b := startBackend(t)
			s := open(t, dial(t, b.proxy.Addr()), defaultTimeout).Records()
			write(t, s, record, "data")
			f.begin(t, b)
			requireFailFast(t, recordCalls(t, s))
			f.over(t, b)
			require.Eventually(t, func() bool {
				r, err := s.Get(t.Context(), record)
				return err == nil && r.Data == "data"
			}, patience, 10*time.Millisecond)
		})
	}
}

func TestCancelledRecordCallsReturnTheCause(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	s := open(t, dialPool(t, b.proxy.Addr(), 2), defaultTimeout).Records()
	write(t, s, record, "data")
	requireCancelledCallsReturnTheCause(t, b.proxy, 50, func(ctx context.Context, i int) (err error) {
		if i%2 == 0 {
			_, err = s.Get(ctx, record)
		} else {
			_, err = s.Claim(ctx, record, records.Claim{Fence: 2, Keep: time.Minute})
		}
		return err
	})
}

// A claim gets no reply, and Drop fails during the same outage. The claim must be removed
// soon after the recovery, so that retries do not find an unknown outcome for long.
func TestClaimsAreDroppedAfterAnOutage(t *testing.T) {
	t.Parallel()
	masters := redistest.StartMasters(t, 3)
	for name, servers := range map[string][]*redistest.Server{"single": masters[:1], "quorum": masters} {
		t.Run(name, func(t *testing.T) {
			proxies, addrs := quorumProxies(t, servers)
			var s records.Store
			if name == "single" {
				s = open(t, dial(t, addrs[0]), defaultTimeout).Records()
			} else {
				s = openQuorum(t, addrs, defaultTimeout).Records()
			}
			id := records.ID{Key: name, Name: "name"}
			write(t, s, records.ID{Key: name, Name: "warm"}, "data")
			for _, proxy := range proxies {
				proxy.DropReplies(true)
			}
			_, err := s.Claim(t.Context(), id, records.Claim{Fence: 7, Keep: time.Hour})
			require.ErrorIs(t, err, lock.ErrUnavailable)
			require.ErrorIs(t, s.Drop(t.Context(), id, 7), lock.ErrUnavailable)
			for _, proxy := range proxies {
				proxy.DropReplies(false)
			}
			for _, server := range servers {
				require.Eventually(t, func() bool {
					return strings.HasPrefix(server.Client().Get(t.Context(), "reqlock:{"+name+"}:replay:name").Val(), "d7 ")
				}, patience, 10*time.Millisecond)
			}
			require.Eventually(t, func() bool {
				found, err := s.Claim(t.Context(), id, records.Claim{Fence: 8, Keep: time.Hour})
				return err == nil && found == nil
			}, patience, 10*time.Millisecond)
		})
	}
}

func TestDelayedClaimAfterItsDropHasNoEffect(t *testing.T) {
	t.Parallel()
	b := startBackend(t)
	s := open(t, dial(t, b.proxy.Addr()), defaultTimeout).Records()
	id := records.ID{Key: "key", Name: "name"}
	write(t, s, records.ID{Key: "key", Name: "warm"}, "data")
	m := b.Monitor(t)
	b.proxy.Hold(true)
	_, err := s.Claim(t.Context(), id, records.Claim{Fence: 7, Data: "the claim", Keep: time.Hour})
	require.ErrorIs(t, err, lock.ErrUnavailable)
	direct := open(t, b.Client()).Records()
	require.NoError(t, direct.Drop(t.Context(), id, 7))
	b.proxy.Hold(false)
	require.Eventually(t, func() bool {
		return slices.ContainsFunc(m.Calls().TopLevel(), func(c redistest.Call) bool { return strings.Contains(c.String(), "the claim") })
	}, patience, 10*time.Millisecond, "the delayed claim did not arrive")
	found, err := direct.Get(t.Context(), id)
	require.NoError(t, err)
	require.Nil(t, found)
	found, err = direct.Claim(t.Context(), id, records.Claim{Fence: 8, Keep: time.Hour})
	require.NoError(t, err)
	require.Nil(t, found)
}

// Claims must expire, because their owner may have died.
func TestClaimsExpire(t *testing.T) {
	t.Parallel()
	s := open(t, redistest.Start(t).Client()).Records()
	found, err := s.Claim(t.Context(), record, records.Claim{Fence: 1, Keep: 50 * time.Millisecond})
	require.NoError(t, err)
	require.Nil(t, found)
	require.Eventually(t, func() bool {
		found, err := s.Claim(t.Context(), record, records.Claim{Fence: 2, Keep: time.Minute})
		return err == nil && found == nil
	}, patience, 5*time.Millisecond)
}

// The ACL forbids a command that one script needs. Successful locks and reads between the
// refused calls must not end the outage.
func TestRefusedStoreCallsAreOneOutage(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct{ command, refused, allowed string }{
		{"getrange", "claim", "get"},
		{"zadd", "reserve", "look"},
		{"zcount", "reserve", "look"},
	} {
		t.Run(tt.command, func(t *testing.T) {
			t.Parallel()
			server, client := without(tt.command).start(t)
			seen := new(guardtest.Events)
			l := open(t, client(), redislock.WithObserver(seen.Observe))
			reserve(t, open(t, server.Client()).Reservations(), "subject", reservationOf(1)) // makes Reserve call ZCOUNT
			calls := recordCalls(t, l.Records())
			calls["reserve"] = reservationCalls(t, l.Reservations(), "", "", "")["reserve"]
			calls["look"] = func() error {
				_, err := l.Reservations().Look(t.Context(), "other", reservationOf(1, manyTokens))
				return err
			}
			require.ErrorIs(t, calls[tt.refused](), lock.ErrUnavailable)
			require.Regexp(t, "script"+aclAdvice, guardtest.Await[lock.BackendFailed](t, seen).Err)
			for start := time.Now(); time.Since(start) < 3*time.Second; pause(10 * time.Millisecond) {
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
