// Package reservationstest checks that an implementation of [reservations.Store] follows the
// contract of that interface.
package reservationstest

import (
	"crypto/rand"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/reservations"
)

// Opened holds the Store under test.
type Opened struct {
	reservations.Store
	Peer reservations.Store // the Store of another process, or the same Store if it cannot be shared
}

// Run checks the obligations for which no time must pass. It runs each in a subtest, and calls open
// once for each subtest. The Store can already contain other subjects. The function open must
// register the clean-up with t.Cleanup.
func Run(t *testing.T, open func(t *testing.T) Opened) {
	for _, o := range obligations {
		t.Run(o.name, func(t *testing.T) {
			o.check(t, subject{open(t), strings.ReplaceAll(t.Name(), "/", ":")})
		})
	}
}

// RunTimed is like [Run] for the other obligations, which it checks to the millisecond. It runs
// each call of open, together with its check, through inBubble, which is [testing/synctest.Test] or
// a function that calls it. The Store must use the clock of the bubble, and its calls must take no time.
func RunTimed(t *testing.T, inBubble func(*testing.T, func(*testing.T)), open func(t *testing.T) Opened) {
	for _, o := range timedObligations {
		t.Run(o.name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) { o.check(t, subject{open(t), "subject"}) })
		})
	}
}

type obligation struct {
	name  string
	check func(testing.TB, subject)
}

var obligations = []obligation{
	{"a reservation within all limits is made", testWithinLimits},
	{"a reservation applies to all limits or to none", testAllOrNone},
	{"a reservation larger than a limit reports Never", testWaitNever},
	{"a full slot limit reports Unknown until a reservation ends", testWaitUnknown},
	{"a denial names the limit with the longest wait", testLongestWait},
	{"Look reserves nothing", testLook},
	{"a repeated reservation counts once", testRepeatedReserve},
	{"Settle replaces the reserved tokens", testSettle},
	{"a reservation is settled once", testSettleOnce},
	{"a settled request stays spent", testSettleKeepsRequest},
	{"Cancel undoes a reservation", testCancel},
	{"a Reserve after its Cancel has no effect", testCancelBeforeReserve},
	{"Held reports a denial caused by running reservations", testHeld},
	{"a changed limit applies immediately", testChangedLimit},
	{"every reservation takes a slot", testEveryReservationTakesASlot},
	{"large counts are exact", testLargeCounts},
	{"limits are independent", testIndependentLimits},
	{"subjects are independent", testIndependentSubjects},
	{"processes share subjects", testSharedSubject},
	{"concurrent reservations do not exceed a limit", testConcurrentReserve},
	{"only one concurrent settlement succeeds", testConcurrentSettle},
}

var timedObligations = []obligation{
	{"a lapsed reservation frees its slot and stays spent", testLapse},
	{"Renew replaces the TTL", testRenew},
	{"a reservation succeeds after the reported wait", testReportedWait},
	{"windows slide", testSlidingWindow},
	{"calendar windows end", testCalendarWindow},
	{"a late settlement counts in the original window", testLateSettle},
}

// A subject is a quota subject in the Store under test. It starts without any usage.
type subject struct {
	Opened
	name string
}

// short is a TTL that expires during a test, and long is a window that does not end in a test.
const (
	short = 10 * time.Second
	long  = time.Hour
)

func requests(n int64) reservations.Limit {
	return reservations.Limit{Name: "requests/1h", Kind: reservations.Requests, N: n, Length: long}
}

func tokens(n int64) reservations.Limit {
	return reservations.Limit{Name: "tokens/1h", Kind: reservations.Tokens, N: n, Length: long}
}

func slots(n int64) reservations.Limit {
	return reservations.Limit{Name: "slots", Kind: reservations.Slots, N: n}
}

// calendar returns a token limit with calendar windows. The current window ends after left.
func calendar(n int64, left time.Duration) reservations.Limit {
	end := time.Now().Add(left)
	return reservations.Limit{Name: "tokens/calendar", Kind: reservations.Tokens, N: n, Calendar: [4]time.Time{
		end.Add(-2 * long), end.Add(-long), end, end.Add(long),
	}}
}

func reservation(tokens int64, limits ...reservations.Limit) reservations.Reservation {
	return reservations.Reservation{ID: rand.Text(), Limits: limits, Tokens: tokens, TTL: time.Minute}
}

func (s subject) reserve(t testing.TB, r reservations.Reservation) reservations.Reply {
	t.Helper()
	reply, err := s.Reserve(t.Context(), s.name, r)
	require.NoError(t, err)
	require.Len(t, reply.Standings, len(r.Limits))
	return reply
}

// requireReserved requires that r is made, and that spent is then the usage of its limits.
func (s subject) requireReserved(t testing.TB, r reservations.Reservation, spent ...int64) {
	t.Helper()
	reply := s.reserve(t, r)
	require.Equal(t, -1, reply.Denied)
	require.Zero(t, reply.Wait)
	requireStandings(t, reply, spent...)
}

// requireDenied requires that the limit with the given index denies r, and that spent is the usage
// of the limits. It returns the reported wait.
func (s subject) requireDenied(t testing.TB, r reservations.Reservation, limit int, spent ...int64) time.Duration {
	t.Helper()
	reply := s.reserve(t, r)
	require.Equal(t, limit, reply.Denied)
	requireStandings(t, reply, spent...)
	return reply.Wait
}

// requireStandings requires that spent is the usage in reply, and that each Reset is plausible.
func requireStandings(t testing.TB, reply reservations.Reply, spent ...int64) {
	t.Helper()
	for i, st := range reply.Standings {
		require.Equal(t, spent[i], st.Spent)
		require.GreaterOrEqual(t, st.Reset, time.Duration(0))
		require.LessOrEqual(t, st.Reset, 2*long)
	}
}

// requireSpent requires that spent is the usage of l. It ignores l.N and reserves nothing.
func (s subject) requireSpent(t testing.TB, l reservations.Limit, spent int64) {
	t.Helper()
	require.Equal(t, spent, s.spent(t, l))
}

func (s subject) spent(t testing.TB, l reservations.Limit) int64 {
	t.Helper()
	l.N = 0
	r := reservation(1, l)
	reply, err := s.Look(t.Context(), s.name, r)
	require.NoError(t, err)
	require.Equal(t, 0, reply.Denied)
	require.Equal(t, reservations.Never, reply.Wait)
	return reply.Standings[0].Spent
}

func (s subject) settle(t testing.TB, r reservations.Reservation, tokens int64) {
	t.Helper()
	require.NoError(t, s.Settle(t.Context(), s.name, r.ID, tokens))
}

func (s subject) cancel(t testing.TB, r reservations.Reservation) {
	t.Helper()
	require.NoError(t, s.Cancel(t.Context(), s.name, r.ID))
}

func (s subject) renew(t testing.TB, r reservations.Reservation, ttl time.Duration) {
	t.Helper()
	require.NoError(t, s.Renew(t.Context(), s.name, r.ID, ttl))
}

// requireEnded requires that Settle, Cancel and Renew return ErrLapsed for r.
func (s subject) requireEnded(t testing.TB, r reservations.Reservation) {
	t.Helper()
	require.ErrorIs(t, s.Settle(t.Context(), s.name, r.ID, 1), reservations.ErrLapsed)
	require.ErrorIs(t, s.Cancel(t.Context(), s.name, r.ID), reservations.ErrLapsed)
	require.ErrorIs(t, s.Renew(t.Context(), s.name, r.ID, time.Minute), reservations.ErrLapsed)
}

// requireChangeAfter requires that the usage of l changes from one value to another exactly after d.
func (s subject) requireChangeAfter(t testing.TB, d time.Duration, l reservations.Limit, from, to int64) {
	t.Helper()
	time.Sleep(d - time.Millisecond)
	s.requireSpent(t, l, from)
	time.Sleep(time.Millisecond)
	s.requireSpent(t, l, to)
}
