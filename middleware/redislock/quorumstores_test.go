//go:build full

package redislock_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
)

// members holds the servers of a quorum, and the proxies and the Store of one process.
type members struct {
	t       *testing.T
	servers []*redistest.Server
	proxies []*redistest.Proxy
	records.Store
}

func startMembers(t *testing.T) *members {
	m := &members{t: t, servers: redistest.StartMasters(t, 5)}
	m.proxies, m.Store = m.connect()
	return m
}

// connect returns the proxies and the Store of a new process.
func (m *members) connect() (proxies []*redistest.Proxy, s records.Store) {
	proxies, addrs := quorumProxies(m.t, m.servers)
	return proxies, openQuorum(m.t, addrs).Records()
}

// reachOnly makes only the given members reachable from the first process.
func (m *members) reachOnly(reached ...int) {
	for i, proxy := range m.proxies {
		unreachable := !slices.Contains(reached, i)
		proxy.Refuse(unreachable)
		if unreachable {
			proxy.CutAll()
		}
	}
}

func (m *members) claims(fence uint64) func() bool {
	return func() bool {
		r, err := m.Claim(m.t.Context(), record, records.Claim{Fence: fence, Data: "claim", Keep: time.Minute})
		return err == nil && r == nil
	}
}

func (m *members) writes(fence uint64, data string) func() bool {
	return func() bool {
		written, err := m.Write(m.t.Context(), record, fence, data, time.Minute)
		return err == nil && written
	}
}

func (m *members) finds(data string) func() bool {
	return func() bool {
		r, err := m.Get(m.t.Context(), record)
		return err == nil && r != nil && r.Fence == 0 && r.Data == data
	}
}

// copies returns the number of members that have the record.
func (m *members) copies() (n int) {
	for _, s := range m.servers {
		n += len(s.Keys("*:replay:*"))
	}
	return n
}

// Any majority finds a record that a majority has stored. Without a majority, every call
// returns ErrUnavailable.
func TestQuorumRecordsNeedAMajority(t *testing.T) {
	t.Parallel()
	m := startMembers(t)

	m.reachOnly(2, 3, 4)
	eventually(t, m.claims(1))

	m.reachOnly(0, 1, 2)
	eventually(t, func() bool {
		r, err := m.Claim(t.Context(), record, records.Claim{Fence: 2, Data: "other", Keep: time.Minute})
		return err == nil && r != nil && r.Fence == 1
	})

	m.reachOnly(0, 1, 2, 3, 4)
	eventually(t, m.writes(1, "data"))

	m.reachOnly(0, 1)
	eventually(t, func() bool {
		_, err := m.Get(t.Context(), record)
		return errors.Is(err, lock.ErrUnavailable)
	})

	_, err := m.Claim(t.Context(), record, records.Claim{Fence: 3, Keep: time.Minute})
	require.ErrorIs(t, err, lock.ErrUnavailable)
	written, err := m.Write(t.Context(), record, 1, "data", time.Minute)
	require.ErrorIs(t, err, lock.ErrUnavailable)
	require.False(t, written)
	require.ErrorIs(t, m.Drop(t.Context(), record, 1), lock.ErrUnavailable)

	m.reachOnly(0, 1, 2)
	eventually(t, m.finds("data"))
}

// A record on all five members survives the loss of two: any three find it.
func TestQuorumRecordSurvivesTheLossOfTwoMembers(t *testing.T) {
	t.Parallel()
	m := startMembers(t)
	eventually(t, func() bool { return m.writes(1, "data")() && m.copies() == 5 })

	for _, s := range m.servers[:2] {
		require.NoError(t, s.Client().FlushAll(t.Context()).Err())
	}
	for _, reached := range [][]int{{0, 1, 2}, {0, 1, 3}, {0, 1, 4}, {2, 3, 4}} {
		m.reachOnly(reached...)
		eventually(t, m.finds("data"))
	}

	m.reachOnly(0, 1, 2, 3, 4)
	eventually(t, func() bool { return m.writes(1, "data")() && m.copies() == 5 }) // a repeated write restores all copies
}

func TestQuorumAbandonedMinorityClaimDoesNotBlockTheNextHolder(t *testing.T) {
	t.Parallel()
	m := startMembers(t)

	m.reachOnly(0, 1)
	eventually(t, func() bool {
		_, err := m.Claim(t.Context(), record, records.Claim{Fence: 1, Data: "claim", Keep: time.Minute})
		return errors.Is(err, lock.ErrUnavailable) && m.copies() == 2
	})

	m.reachOnly(0, 1, 2, 3, 4)
	next := uint64(1)
	eventually(t, func() bool { next++; return m.claims(next)() })
	eventually(t, m.writes(next, "data"))
	eventually(t, m.finds("data"))
}

func TestQuorumRepeatOfADroppedClaimFails(t *testing.T) {
	t.Parallel()
	m := startMembers(t)
	eventually(t, func() bool { return m.claims(1)() && m.copies() == 5 })
	require.NoError(t, m.Drop(t.Context(), record, 1))
	for range 20 {
		r, err := m.Claim(t.Context(), record, records.Claim{Fence: 1, Data: "claim", Keep: time.Minute})
		require.Error(t, err)
		require.Nil(t, r)
	}
	require.True(t, m.claims(2)())
}

// The stale holder's write reaches a member that the successor has not reached. Write must
// report false, and every read must return the successor's data.
func TestQuorumStaleHolderCannotOverwriteItsSuccessor(t *testing.T) {
	t.Parallel()
	m := startMembers(t)
	_, stale := m.connect()
	ctx := t.Context()
	over := func(s records.Store, fence uint64) func() bool {
		return func() bool {
			r, err := s.Claim(ctx, record, records.Claim{Fence: fence, Data: "claim", Keep: time.Minute, Over: true})
			return err == nil && r == nil
		}
	}

	eventually(t, func() bool { return over(stale, 1)() && m.copies() == 5 })
	m.reachOnly(1, 2, 3, 4)
	eventually(t, over(m, 2))

	written, err := stale.Write(ctx, record, 1, "stale", time.Minute)
	require.NoError(t, err)
	require.False(t, written)

	eventually(t, m.writes(2, "successor"))
	for range 200 {
		r, err := stale.Get(ctx, record)
		require.NoError(t, err)
		require.Equal(t, &records.Record{Data: "successor"}, r)
	}

	r, err := stale.Claim(ctx, record, records.Claim{Fence: 3, Data: "claim", Keep: time.Minute, Over: true})
	require.NoError(t, err)
	require.Equal(t, &records.Record{Data: "successor"}, r)
}

// A repeatable operation first claims without Over, and then with Over and the same fence.
func TestQuorumClaimTakesOverAfterItsRefusal(t *testing.T) {
	t.Parallel()
	m := startMembers(t)
	m.reachOnly(0, 1, 2)
	eventually(t, m.claims(1))

	m.reachOnly(0, 1, 3, 4)
	claim := records.Claim{Fence: 1, Data: "claim", Keep: time.Minute}
	eventually(t, func() bool {
		claim.Fence++
		r, err := m.Claim(t.Context(), record, claim)
		return err == nil && r != nil && m.copies() == 5
	})

	claim.Over = true
	r, err := m.Claim(t.Context(), record, claim)
	require.NoError(t, err)
	require.Nil(t, r)
}

// The claim has replaced a record, so dropping the claim could let the operation run again.
func TestQuorumKeepsARefusedReclaim(t *testing.T) {
	t.Parallel()
	servers, key := redistest.StartMasters(t, 3), "reqlock:{k}:replay:n"
	for i, value := range []string{"w7 failed", "w8 other", "w8 other"} {
		require.NoError(t, servers[i].Client().Set(t.Context(), key, value, 0).Err())
	}
	store := openQuorum(t, addrsOf(servers)).Records().(records.Reclaimer)
	found, err := store.Reclaim(t.Context(), records.ID{Key: "k", Name: "n"}, records.Claim{Fence: 9, Data: "failed", Keep: time.Minute})
	require.NoError(t, err)
	require.Equal(t, &records.Record{Data: "other"}, found)
	require.Eventually(t, func() bool { return servers[0].Client().Get(t.Context(), key).Val() == "c9 failed" }, testkit.LongTimeout, time.Millisecond)
}

// One member has a stray claim and replies before the member that completes the majority.
// Its reply must not decide the result.
func TestQuorumClaimIgnoresAStrayClaimOnAFastMember(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 3)
	proxies, addrs := quorumProxies(t, servers)
	s := openQuorum(t, addrs, defaultTimeout).Records()
	write(t, s, records.ID{Key: "warm", Name: "name"}, "data")

	proxies[2].Delay(50 * time.Millisecond) // longer than the wait for members that cannot change the result
	stray := servers[0].Client().Set(t.Context(), "reqlock:{key}:replay:name", "c1 stray", time.Minute)
	require.NoError(t, stray.Err())

	found, err := s.Claim(t.Context(), record, records.Claim{Fence: 2, Data: "claim", Keep: time.Minute})
	require.NoError(t, err)
	require.Nil(t, found)

	written, err := s.Write(t.Context(), record, 2, "data", time.Minute)
	require.NoError(t, err)
	require.True(t, written)
}

// A quorum stores each subject on one member, and spreads the subjects over all members.
func TestQuorumMemberOutageAffectsOnlyItsSubjects(t *testing.T) {
	t.Parallel()
	servers := redistest.StartMasters(t, 3)
	proxies, addrs := quorumProxies(t, servers)
	s := openQuorum(t, addrs, defaultTimeout).Reservations()

	const many = 60
	subject := func(i int) string { return fmt.Sprint("subject", i) }
	for i := range many {
		reserve(t, s, subject(i), reservationOf(10, manyTokens))
	}

	memberOf := make(map[string]int)
	for i, server := range servers {
		keys := server.Keys("*:quota")
		require.Greater(t, len(keys), many/10)
		for _, key := range keys {
			memberOf[key] = i
		}
	}
	require.Len(t, memberOf, many)

	proxies[0].Refuse(true)
	proxies[0].CutAll()
	for i := range many {
		watch := testkit.StartStopwatch()
		_, err := s.Reserve(t.Context(), subject(i), reservationOf(10, manyTokens))
		if memberOf["reqlock:{"+subject(i)+"}:quota"] == 0 {
			requireUnavailable(t, err, watch.Stop())
		} else {
			require.NoError(t, err)
		}
	}

	proxies[0].Refuse(false)
	eventually(t, func() bool {
		for i := range many {
			if _, err := s.Look(t.Context(), subject(i), reservationOf(1, manyTokens)); err != nil {
				return false
			}
		}
		return true
	})
}
