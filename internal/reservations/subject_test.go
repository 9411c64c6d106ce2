package reservations_test

import (
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/reqlock/reqlock/internal/reservations"
)

// at is an arbitrary time that is not the start of a window.
var at = time.Date(2024, 2, 29, 12, 34, 56, 789e6, time.UTC).UnixMilli()

func sliding(n int64, length time.Duration) reservations.Limit {
	return reservations.Limit{Name: "sliding", Kind: reservations.Tokens, N: n, Length: length}
}

func calendar(n int64, begins ...time.Time) reservations.Limit {
	return reservations.Limit{Name: "calendar", Kind: reservations.Tokens, N: n, Calendar: [4]time.Time(begins)}
}

// A subject generates the reservation IDs "1", "2" and so on.
type subject struct {
	reservations.Subject
	ids int
}

func (s *subject) reserve(now, tokens int64, limits ...reservations.Limit) reservations.Reply {
	s.ids++
	return s.Reserve(now, reservations.Reservation{ID: fmt.Sprint(s.ids), Tokens: tokens, TTL: time.Minute, Limits: limits}, false)
}

func (s *subject) look(now, tokens int64, limits ...reservations.Limit) reservations.Reply {
	return s.Reserve(now, reservations.Reservation{ID: "look", Tokens: tokens, TTL: time.Minute, Limits: limits}, true)
}

func (s *subject) spent(now int64, l reservations.Limit) int64 {
	return s.look(now, 0, l).Standings[0].Spent
}

func TestWaitAndResetAreExactToTheMillisecond(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var s subject
		now := at
		length, last := rapid.Int64Range(1, 100_000).Draw(t, "length"), int64(math.MaxInt64)
		l := sliding(rapid.Int64Range(1, 1_000_000).Draw(t, "n"), time.Duration(length)*time.Millisecond)
		if rapid.Bool().Draw(t, "calendar") {
			begins := time.UnixMilli(at - l.Length.Milliseconds()/2)
			last = begins.Add(2*l.Length).UnixMilli() - 1
			l = calendar(l.N, begins, begins.Add(l.Length), begins.Add(2*l.Length), begins.Add(3*l.Length))
		}

		for range rapid.IntRange(1, 5).Draw(t, "steps") {
			s.reserve(now, rapid.Int64Range(0, l.N).Draw(t, "spend"), l)
			now = min(last, now+rapid.Int64Range(0, length).Draw(t, "later"))
		}

		need := rapid.Int64Range(0, l.N).Draw(t, "need")
		reply := s.look(now, need, l)
		if reply.Denied == 0 {
			require.Positive(t, reply.Wait)
			require.Zero(t, reply.Wait%time.Millisecond)
			free := now + reply.Wait.Milliseconds()
			require.Equal(t, 0, s.look(free-1, need, l).Denied)
			require.Equal(t, -1, s.look(free, need, l).Denied)
		}

		over := now + s.look(now, l.N+1, l).Standings[0].Reset.Milliseconds()
		require.Zero(t, s.spent(over, l))
		if over > now {
			require.Positive(t, s.spent(over-1, l))
		}
	})
}

func TestWaitSufficesDespiteRoundingOfLargeCounts(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var s subject
		l := sliding(rapid.Int64Range(1<<40, 1<<52).Draw(t, "n"), time.Duration(rapid.Int64Range(1, 1<<31).Draw(t, "length"))*time.Millisecond)
		require.Equal(t, -1, s.reserve(at, l.N, l).Denied)
		for range 100 {
			need := rapid.Int64Range(1, l.N).Draw(t, "need")
			reply := s.look(at, need, l)
			require.Equal(t, 0, reply.Denied)
			require.Equal(t, -1, s.look(at+reply.Wait.Milliseconds(), need, l).Denied)
		}
	})
}

// This is Cloudflare's algorithm. The usage of the previous period counts in proportion to its
// overlap with the window, rounded to the nearest integer.
func TestSlidingWindowWeightsThePreviousPeriod(t *testing.T) {
	const minute = 60_000
	start := at - at%minute
	var s subject
	l := sliding(100, time.Minute)
	s.reserve(start+15_000, 42, l)

	for _, c := range []struct{ after, spent, next int64 }{
		{15_000, 42, 0}, {59_999, 42, 0}, {60_000, 42, 0}, {60_001, 42, 0}, {75_000, 31, 18}, {90_000, 39, 0}, {119_999, 18, 0}, {120_000, 18, 0},
		{150_000, 9, 0}, {179_999, 0, 0}, {180_000, 0, 0},
	} {
		require.Equal(t, c.spent, s.spent(start+c.after, l), c.after)
		s.reserve(start+c.after, c.next, l)
	}
}

func TestSmallLimitsAreFullyUsedUnderConstantDemand(t *testing.T) {
	for _, n := range []int64{1, 2, 3, 5, 20} {
		var s subject
		l := reservations.Limit{Name: "sliding", Kind: reservations.Requests, N: n, Length: time.Minute}
		served := 0
		for now := at; now < at+time.Hour.Milliseconds(); now += 100 {
			if s.reserve(now, 0, l).Denied < 0 {
				served++
				require.NoError(t, s.Settle(now, fmt.Sprint(s.ids), 0))
			}
		}
		require.InDelta(t, 60*n, served, float64(n), "%d a minute", n)
	}
}

// The caller supplies the boundaries of the months, but the caller's clock can be behind or ahead.
func TestCalendarWindowEndsByTheStoreClock(t *testing.T) {
	paris, err := time.LoadLocation("Europe/Paris")
	require.NoError(t, err)
	month := func(m time.Month) time.Time { return time.Date(2024, m, 1, 0, 0, 0, 0, paris) }
	months := func(current time.Month) reservations.Limit {
		return calendar(100, month(current-1), month(current), month(current+1), month(current+2))
	}
	march := month(3).UnixMilli() // follows a leap day, and the UTC offset changes within the month
	end := month(4).UnixMilli()

	for _, callerMonth := range []time.Month{2, 3, 4} { // the current month by the caller's clock
		var s subject
		require.Equal(t, -1, s.reserve(march-1, 100, months(2)).Denied)
		if callerMonth < 4 {
			reply := s.reserve(march-1, 1, months(callerMonth))
			require.Equal(t, 0, reply.Denied, callerMonth)
			require.Equal(t, time.Millisecond, reply.Wait, callerMonth)
		}

		require.Equal(t, -1, s.reserve(march, 60, months(callerMonth)).Denied, callerMonth)
		reply := s.reserve(march, 60, months(callerMonth))
		require.Equal(t, 0, reply.Denied)
		require.Equal(t, month(4).Sub(month(3)), reply.Wait)
		require.Equal(t, 31*24*time.Hour-time.Hour, reply.Wait)
		require.Equal(t, reply.Wait, reply.Standings[0].Reset)

		require.NoError(t, s.Settle(march, "1", 10)) // February's reservation
		require.Equal(t, 0, s.reserve(end-1, 60, months(callerMonth)).Denied)
		require.EqualValues(t, 60, s.spent(end-1, months(callerMonth)))
	}
}

// The wait is bounded by the limit's window, or by the reservation's TTL for a slot.
func TestClockSetBackKeepsUsageAndBoundsTheWait(t *testing.T) {
	day := func(n int) time.Time { return time.Date(2024, 3, n, 0, 0, 0, 0, time.UTC) }
	noon := day(15).Add(12 * time.Hour).UnixMilli()
	for _, back := range []time.Duration{time.Millisecond, time.Second, time.Minute, 2 * time.Minute, time.Hour, 13 * time.Hour, 40 * time.Hour, 1000 * time.Hour} {
		limits := func(now int64) []reservations.Limit {
			current := time.UnixMilli(now).UTC().Truncate(24 * time.Hour)
			return []reservations.Limit{
				sliding(100, time.Minute),
				calendar(100, current.AddDate(0, 0, -1), current, current.AddDate(0, 0, 1), current.AddDate(0, 0, 2)),
				{Name: "slots", Kind: reservations.Slots, N: 1},
			}
		}
		now := noon - back.Milliseconds()

		for i, l := range limits(now) {
			var s subject
			require.Equal(t, -1, s.reserve(noon, 100, limits(noon)...).Denied)
			reply := s.reserve(now, 1, l)
			require.Equal(t, 0, reply.Denied, "%v %v", back, l.Name)
			switch i {
			case 0:
				require.LessOrEqual(t, reply.Wait, 2*time.Minute+min(back, time.Minute), back)
				require.Equal(t, -1, s.look(now+reply.Wait.Milliseconds(), 1, l).Denied)
			case 1:
				end := l.Calendar[2]
				if back == 13*time.Hour { // the stored window is still the next one
					end = l.Calendar[3]
				}
				require.Equal(t, time.Duration(end.UnixMilli()-now)*time.Millisecond, reply.Wait, back)
			case 2:
				require.Equal(t, -1, s.look(now+2*time.Minute.Milliseconds(), 1, l).Denied, back)
			}
		}

		var s subject
		require.Equal(t, -1, s.reserve(noon, 100, limits(noon)...).Denied)
		require.NotEqual(t, -1, s.reserve(now, 1, limits(now)...).Denied)
		require.NoError(t, s.Settle(now, "1", 30))
		require.EqualValues(t, 30, s.spent(now, limits(now)[0]))
		require.EqualValues(t, 30, s.spent(now, limits(now)[1]))
	}
}

func TestClockSetForwardKeepsUsageThatIsStillInTheWindow(t *testing.T) {
	start := at - at%60_000
	var s subject
	l := sliding(100, time.Minute)
	s.reserve(start, 100, l)
	require.NoError(t, s.Renew(start, "1", time.Hour))
	require.EqualValues(t, 100, s.spent(start+59_999, l))
	require.EqualValues(t, 100, s.spent(start+60_000, l))
	require.NoError(t, s.Settle(start+90_000, "1", 50))
	require.EqualValues(t, 25, s.spent(start+90_000, l))
}

// After the clock was set back, a refund can exceed the stored count.
func TestSettleNeverCountsBelowZero(t *testing.T) {
	const minute = 60_000
	start := at - at%minute
	var s subject
	l := sliding(1000, time.Minute)
	s.reserve(start, 100, l)
	require.EqualValues(t, 107, s.reserve(start-5*minute, 7, l).Standings[0].Spent)
	require.NoError(t, s.Renew(start-5*minute, "1", time.Hour))
	require.EqualValues(t, 5, s.reserve(start, 5, l).Standings[0].Spent)
	require.NoError(t, s.Settle(start, "1", 0))
	require.Zero(t, s.spent(start, l))
}
