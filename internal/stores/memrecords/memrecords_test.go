package memrecords

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/guard/degrade"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/recordstest"
)

func newStore(entries int, bytes int64) *Store { return New(entries, bytes, degrade.Problem{}) }

func TestConformance(t *testing.T) {
	recordstest.Run(t, func(*testing.T) records.Store { return newStore(1000, 10<<20) })
}

func idOf(i int) records.ID { return records.ID{Key: "key", Name: fmt.Sprint(i)} }

func (s *Store) fill(t *testing.T, i, size int, keep time.Duration) {
	t.Helper()
	written, err := s.Write(t.Context(), idOf(i), 1, strings.Repeat("x", size), keep)
	require.NoError(t, err)
	require.True(t, written)
}

func (s *Store) has(t *testing.T, i int) bool {
	t.Helper()
	r, err := s.Get(t.Context(), idOf(i))
	require.NoError(t, err)
	return r != nil
}

func TestLimitsEvictTheOldestRecordsButNoClaims(t *testing.T) {
	const size int64 = Overhead + int64(len("key999")) + 100
	for name, s := range map[string]*Store{"entries": newStore(10, 1<<30), "bytes": newStore(1<<30, 10*size)} {
		found, err := s.Claim(t.Context(), idOf(-1), records.Claim{Fence: 1, Data: strings.Repeat("c", 1<<20), Keep: time.Minute})
		require.NoError(t, err)
		require.Nil(t, found)

		for i := range 1000 {
			s.fill(t, i, 100, time.Minute)
		}
		for i := range 1000 {
			require.Equal(t, i >= 990, s.has(t, i), "%s: %d", name, i)
		}

		require.True(t, s.has(t, -1))
		require.Len(t, s.all, 11)
		require.EqualValues(t, 10*size, s.bytes)
	}
}

func TestOversizedRecordRemovesOnlyItsOwnClaim(t *testing.T) {
	s := newStore(10, 2000)
	s.fill(t, 1, 100, time.Minute)
	found, err := s.Claim(t.Context(), idOf(2), records.Claim{Fence: 1, Keep: time.Minute})
	require.NoError(t, err)
	require.Nil(t, found)

	s.fill(t, 2, 2000, time.Minute)
	s.fill(t, 3, 2000, time.Minute) // never claimed
	for i, want := range map[int]bool{1: true, 2: false, 3: false} {
		require.Equal(t, want, s.has(t, i), i)
	}
	require.Len(t, s.all, 1)
	require.Equal(t, s.all[idOf(1)].size(), s.bytes)
}

// A record can expire between the start of a repair and its Reclaim.
func TestReclaimOfAMissingRecordStoresTheClaim(t *testing.T) {
	s := newStore(10, 2000)
	found, err := s.Reclaim(t.Context(), idOf(1), records.Claim{Fence: 1, Data: "failed", Keep: time.Minute})
	require.NoError(t, err)
	require.Nil(t, found)
	require.True(t, s.has(t, 1))
}

// A client can choose a long key.
func TestKeysCountTowardsTheByteLimit(t *testing.T) {
	s := newStore(1000, 1<<20)
	for i := range 100 {
		_, err := s.Write(t.Context(), records.ID{Key: strings.Repeat("k", 100<<10), Name: fmt.Sprint(i)}, 1, "", time.Minute)
		require.NoError(t, err)
	}
	require.Len(t, s.all, 10)
	require.LessOrEqual(t, s.bytes, int64(1<<20))
}

func TestRecordsExpireExactlyButClaimsDoNot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newStore(1000, 1<<20)
		_, err := s.Claim(t.Context(), idOf(0), records.Claim{Fence: 1, Keep: time.Second})
		require.NoError(t, err)
		s.fill(t, 1, 10, time.Hour) // The oldest record outlives the next two.
		s.fill(t, 2, 10, time.Second)
		s.fill(t, 3, 10, time.Second)

		time.Sleep(time.Second - 1)
		require.True(t, s.has(t, 2))

		s.fill(t, 2, 10, time.Hour) // A repeated write does not extend the lifetime.
		time.Sleep(time.Nanosecond)
		require.False(t, s.has(t, 2))

		written, err := s.Write(t.Context(), idOf(3), 9, "another", time.Second)
		require.NoError(t, err)
		require.True(t, written, "a write must replace an expired record")

		time.Sleep(time.Hour)
		require.False(t, s.has(t, 1))
		require.False(t, s.has(t, 3))
		require.True(t, s.has(t, 0))
		require.Len(t, s.all, 1)
		require.Zero(t, s.bytes)

		require.NoError(t, s.Drop(t.Context(), idOf(0), 1))
		require.Empty(t, s.all)
	})
}

func TestCountersStayExactUnderConcurrentCalls(t *testing.T) {
	s := newStore(20, 40*Overhead)
	var all sync.WaitGroup
	for g := range 100 {
		all.Go(func() {
			for i := range 200 {
				id, fence := idOf((g*31+i*17)%50), uint64(g*200+i+1)
				switch data := strings.Repeat("x", i*5); (g + i) % 4 {
				case 0:
					_, err := s.Write(t.Context(), id, fence, data, time.Duration(i)*time.Microsecond)
					assert.NoError(t, err)
				case 1:
					r, err := s.Get(t.Context(), id)
					assert.NoError(t, err)
					assert.True(t, r == nil || strings.Trim(r.Data, "x") == "")
				default:
					r, err := s.Claim(t.Context(), id, records.Claim{Fence: fence, Keep: time.Minute, Over: i%2 == 0})
					assert.NoError(t, err)
					if r == nil && i%3 == 0 {
						_, err = s.Write(t.Context(), id, fence, data, time.Minute)
						assert.NoError(t, err)
					} else if r == nil {
						assert.NoError(t, s.Drop(t.Context(), id, fence))
					}
				}
			}
		})
	}
	all.Wait()

	written, bytes := 0, int64(0)
	for id, m := range s.all {
		require.Equal(t, id, m.id)
		if m.element != nil {
			written++
			bytes += m.size()
		}
	}
	require.Equal(t, s.written.Len(), written)
	require.Equal(t, s.bytes, bytes)
	require.LessOrEqual(t, written, 20)
	require.LessOrEqual(t, bytes, int64(40*Overhead))
}

func TestOtherCallsRemoveExpiredRecords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newStore(1000, 1<<20)
		for i := range 100 {
			s.fill(t, i, 10, time.Minute)
		}
		s.fill(t, 100, 10, time.Hour)

		time.Sleep(time.Minute)
		for range 50 {
			require.True(t, s.has(t, 100))
		}
		require.Len(t, s.all, 1)

		time.Sleep(time.Hour)
		require.False(t, s.has(t, 100))
		require.Empty(t, s.all)
		require.Zero(t, s.bytes)
	})
}
