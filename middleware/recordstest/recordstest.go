// Package recordstest is the conformance suite for implementations of [records.Store]. Call [Run] from a test:
//
//	recordstest.Run(t, func(t *testing.T) records.Store { return openStore(t) })
//
// The suite also checks [records.Reclaimer] if the Store implements it. It does not simulate
// outages. Applications that use a store of this module do not need this package.
package recordstest

import (
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/records"
)

// Run checks each rule of the contract in a subtest. It calls open once per subtest.
// open must register its clean-up with t.Cleanup. The Store does not have to be empty.
func Run(t *testing.T, open func(t *testing.T) records.Store) { run(t, open, false) }

// RunQuorum is like [Run] for a Store that decides by majority. It allows all
// concurrent claims to fail, because their votes can be split.
func RunQuorum(t *testing.T, open func(t *testing.T) records.Store) { run(t, open, true) }

func run(t *testing.T, open func(t *testing.T) records.Store, quorum bool) {
	for _, o := range obligations {
		if o.singleServer && quorum {
			continue
		}
		t.Run(o.name, func(t *testing.T) {
			o.check(t, subject{open(t), records.ID{Key: rand.Text(), Name: "name"}})
		})
	}
}

type obligation struct {
	name         string
	check        func(testing.TB, subject)
	singleServer bool // whether a quorum is exempt
}

var obligations = []obligation{
	{"MissingRecord", missingRecord, false},
	{"ClaimIsVisible", claimIsVisible, false},
	{"SecondClaimIsRefused", secondClaimIsRefused, false},
	{"ClaimIsIdempotent", claimIsIdempotent, false},
	{"Takeover", takeover, false},
	{"OwnerWrites", ownerWrites, false},
	{"WriteIsIdempotent", writeIsIdempotent, false},
	{"StaleOwnerCannotWrite", staleOwnerCannotWrite, false},
	{"WrittenRecordIsFinal", writtenRecordIsFinal, false},
	{"WriteWithoutClaim", writeWithoutClaim, false},
	{"OwnerDrops", ownerDrops, false},
	{"DropChecksFence", dropChecksFence, false},
	{"Reclaim", reclaim, false},
	{"RecordExpires", recordExpires, false},
	{"WriteSetsLifetime", writeSetsLifetime, false},
	{"BinaryData", binaryData, false},
	{"DistinctIDs", distinctIDs, false},
	{"AtMostOneClaimWins", atMostOneClaimWins, false},
	{"ExactlyOneClaimWins", exactlyOneClaimWins, true},
}

// A subject is the store under test, with an unused ID.
type subject struct {
	records.Store
	id records.ID
}

const keep = time.Minute

func (s subject) claim(t testing.TB, fence uint64, data string, over bool) *records.Record {
	t.Helper()
	r, err := s.Claim(t.Context(), s.id, records.Claim{Fence: fence, Data: data, Keep: keep, Over: over})
	require.NoError(t, err)
	return r
}

func (s subject) write(t testing.TB, fence uint64, data string, want bool) {
	t.Helper()
	written, err := s.Write(t.Context(), s.id, fence, data, keep)
	require.NoError(t, err)
	require.Equal(t, want, written)
}

func (s subject) drop(t testing.TB, fence uint64) {
	t.Helper()
	require.NoError(t, s.Drop(t.Context(), s.id, fence))
}

// has checks the stored record. A fence of 0 means a written record.
func (s subject) has(t testing.TB, fence uint64, data string) {
	t.Helper()
	r, err := s.Get(t.Context(), s.id)
	require.NoError(t, err)
	requireRecord(t, r, fence, data)
}

func requireRecord(t testing.TB, r *records.Record, fence uint64, data string) {
	t.Helper()
	require.NotNil(t, r)
	require.Equal(t, fence, r.Fence)
	require.True(t, data == r.Data, "the data differs")
}

func (s subject) hasNone(t testing.TB) {
	t.Helper()
	r, err := s.Get(t.Context(), s.id)
	require.NoError(t, err)
	require.Nil(t, r)
}

func missingRecord(t testing.TB, s subject) { s.hasNone(t) }

func claimIsVisible(t testing.TB, s subject) {
	require.Nil(t, s.claim(t, 7, "claim", false))
	s.has(t, 7, "claim")
}

func secondClaimIsRefused(t testing.TB, s subject) {
	require.Nil(t, s.claim(t, 7, "first", false))
	for _, fence := range []uint64{6, 8, 70} {
		requireRecord(t, s.claim(t, fence, "second", false), 7, "first")
	}
	s.has(t, 7, "first")
}

func claimIsIdempotent(t testing.TB, s subject) {
	for range 3 {
		require.Nil(t, s.claim(t, 1<<53-1, "claim", false))
	}
	s.has(t, 1<<53-1, "claim")
}

func takeover(t testing.TB, s subject) {
	require.Nil(t, s.claim(t, 9, "first", true))
	requireRecord(t, s.claim(t, 8, "older", true), 9, "first")
	require.Nil(t, s.claim(t, 10, "newer", true)) // fails if fences are compared as text
	s.has(t, 10, "newer")
	s.write(t, 10, "written", true)
	requireRecord(t, s.claim(t, 11, "newest", true), 0, "written")
}

func ownerWrites(t testing.TB, s subject) {
	require.Nil(t, s.claim(t, 7, "claim", false))
	s.write(t, 7, "written", true)
	s.has(t, 0, "written")
	requireRecord(t, s.claim(t, 8, "claim", false), 0, "written")
}

func writeIsIdempotent(t testing.TB, s subject) {
	require.Nil(t, s.claim(t, 7, "claim", false))
	for range 3 {
		s.write(t, 7, "written", true)
	}
	s.has(t, 0, "written")
}

func staleOwnerCannotWrite(t testing.TB, s subject) {
	require.Nil(t, s.claim(t, 7, "old", true))
	require.Nil(t, s.claim(t, 8, "new", true))
	s.write(t, 7, "by the old", false)
	s.has(t, 8, "new")
	s.write(t, 8, "by the new", true)
	s.write(t, 7, "by the old", false)
	s.has(t, 0, "by the new")
}

func writtenRecordIsFinal(t testing.TB, s subject) {
	s.write(t, 7, "written", true)
	s.write(t, 8, "another", false)
	s.drop(t, 7)
	s.has(t, 0, "written")
}

func writeWithoutClaim(t testing.TB, s subject) {
	s.write(t, 7, "written", true)
	s.has(t, 0, "written")
}

func ownerDrops(t testing.TB, s subject) {
	s.drop(t, 6)
	require.Nil(t, s.claim(t, 7, "claim", false))
	s.drop(t, 7)
	s.hasNone(t)
	s.drop(t, 7)
	require.Nil(t, s.claim(t, 8, "claim", false))
	s.drop(t, 7)
	s.has(t, 8, "claim")
	s.drop(t, 8)
	s.write(t, 9, "written", true)
}

func dropChecksFence(t testing.TB, s subject) {
	require.Nil(t, s.claim(t, 7, "claim", false))
	s.drop(t, 6)
	s.drop(t, 8)
	s.drop(t, 70)
	s.has(t, 7, "claim")
}

func reclaim(t testing.TB, s subject) {
	store, ok := s.Store.(records.Reclaimer)
	if !ok {
		return
	}

	reclaim := func(fence uint64, data string) *records.Record {
		r, err := store.Reclaim(t.Context(), s.id, records.Claim{Fence: fence, Data: data, Keep: keep, Over: true})
		require.NoError(t, err)
		return r
	}

	const failed = "7 \x00failed"
	s.write(t, 7, failed, true)
	requireRecord(t, reclaim(8, "\x00failed"), 0, failed)

	for _, fence := range []uint64{9, 9, 10} {
		require.Nil(t, reclaim(fence, failed))
		s.has(t, fence, failed)
	}

	requireRecord(t, reclaim(9, failed), 10, failed)
	s.write(t, 7, failed, false)
	s.write(t, 10, "repaired", true)
	s.has(t, 0, "repaired")
}

func recordExpires(t testing.TB, s subject) {
	written, err := s.Write(t.Context(), s.id, 7, "written", 100*time.Millisecond)
	require.NoError(t, err)
	require.True(t, written)
	require.Eventually(t, func() bool {
		r, err := s.Get(t.Context(), s.id)
		return err == nil && r == nil
	}, 5*time.Second, 5*time.Millisecond)
	require.Nil(t, s.claim(t, 8, "claim", false))
}

// The second record serves as a clock: when it has expired, the first claim's lifetime is over.
func writeSetsLifetime(t testing.TB, s subject) {
	short := s
	short.id.Name = "short"
	const moment = 100 * time.Millisecond
	for _, id := range []records.ID{s.id, short.id} {
		r, err := s.Claim(t.Context(), id, records.Claim{Fence: 7, Data: "claim", Keep: moment})
		require.NoError(t, err)
		require.Nil(t, r)
	}

	s.write(t, 7, "written", true)
	written, err := s.Write(t.Context(), short.id, 7, "written", moment)
	require.NoError(t, err)
	require.True(t, written)

	require.Eventually(t, func() bool {
		r, err := s.Get(t.Context(), short.id)
		return err == nil && r == nil
	}, 5*time.Second, 5*time.Millisecond)
	s.has(t, 0, "written")
}

func binaryData(t testing.TB, s subject) {
	for i, data := range []string{"", " ", "\x00\xff\r\n", "w", "c1 2", strings.Repeat("\x00long", 1<<18)} {
		s := s
		s.id.Name = fmt.Sprint("name", i)
		require.Nil(t, s.claim(t, 7, data, false))
		s.has(t, 7, data)
		requireRecord(t, s.claim(t, 8, "other", false), 7, data)
		s.write(t, 7, data, true)
		s.write(t, 7, data, true)
		s.has(t, 0, data)
		requireRecord(t, s.claim(t, 8, "other", true), 0, data)
	}
}

func distinctIDs(t testing.TB, s subject) {
	var long string // random, so that an index cannot compress it
	for len(long) < 10_000 {
		long += rand.Text()
	}

	var all []subject
	for _, key := range []string{"", "a", "a ", "A", "{a}", "a}", "%7Ba%7D", "a:replay:n", "\n", "é", "\x00", "\xff", long + "1", long + "2"} {
		for _, name := range []string{"n", "N", "-", "_"} {
			all = append(all, subject{s.Store, records.ID{Key: s.id.Key + key, Name: name}})
		}
	}

	for i, s := range all {
		require.Nil(t, s.claim(t, uint64(i)+1, fmt.Sprint(s.id), false))
	}
	for i, s := range all {
		s.has(t, uint64(i)+1, fmt.Sprint(s.id))
	}
}

func atMostOneClaimWins(t testing.TB, s subject) {
	claimed, _ := s.claimConcurrently(t)
	require.LessOrEqual(t, len(claimed), 1)
	for _, fence := range claimed {
		s.has(t, fence, "claim")
	}
}

func exactlyOneClaimWins(t testing.TB, s subject) {
	claimed, err := s.claimConcurrently(t)
	require.NoError(t, err)
	require.Len(t, claimed, 1)
}

// claimConcurrently returns the fences of the successful claims, and all errors.
func (s subject) claimConcurrently(t testing.TB) (claimed []uint64, errs error) {
	var mu sync.Mutex
	var all sync.WaitGroup
	for i := range 12 {
		all.Go(func() {
			fence := uint64(i) + 1
			r, err := s.Claim(t.Context(), s.id, records.Claim{Fence: fence, Data: "claim", Keep: keep})
			mu.Lock()
			defer mu.Unlock()
			errs = errors.Join(errs, err)
			if r == nil && err == nil {
				claimed = append(claimed, fence)
			}
		})
	}
	all.Wait()
	return claimed, errs
}
