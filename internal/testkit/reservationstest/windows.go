package reservationstest

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/reservations"
)

func testChangedLimit(t testing.TB, s subject) {
	s.requireReserved(t, reservation(60, requests(1), tokens(100)), 1, 60)
	s.requireDenied(t, reservation(60, requests(2), tokens(100)), 1, 1, 60)
	s.requireReserved(t, reservation(60, requests(2), tokens(120)), 2, 120)
	s.requireDenied(t, reservation(1, tokens(50)), 0, 120)
	s.requireReserved(t, reservation(1, tokens(121)), 121)
}

// window is the length of the windows that end during a test. A bubble starts at the beginning of one.
const window = time.Minute

// shortWindow returns a token limit with a short sliding window.
func shortWindow(n int64) reservations.Limit {
	return reservations.Limit{Name: "tokens/brief", Kind: reservations.Tokens, N: n, Length: window}
}

func testReportedWait(t testing.TB, s subject) {
	for _, l := range []reservations.Limit{calendar(100, window), shortWindow(100)} {
		s.requireReserved(t, reservation(100, l), 100)
		time.Sleep(s.requireDenied(t, reservation(30, l), 0, 100) - time.Millisecond)
		require.Equal(t, time.Millisecond, s.reserve(t, reservation(30, l)).Wait, l.Name)
		time.Sleep(time.Millisecond)
		require.Equal(t, -1, s.reserve(t, reservation(30, l)).Denied, l.Name)
	}
}

func testSlidingWindow(t testing.TB, s subject) {
	s.requireReserved(t, reservation(100, shortWindow(100)), 100)
	for _, spent := range []int64{100, 100, 50, 0} {
		time.Sleep(window / 2)
		s.requireSpent(t, shortWindow(0), spent)
	}
	s.requireReserved(t, reservation(100, shortWindow(100)), 100)
}

func testCalendarWindow(t testing.TB, s subject) {
	l := calendar(100, window)
	s.requireReserved(t, reservation(100, l), 100)
	require.Equal(t, window, s.requireDenied(t, reservation(1, l), 0, 100))
	s.requireChangeAfter(t, window, l, 100, 0)
	s.requireReserved(t, reservation(100, l), 100)
	require.Equal(t, long, s.requireDenied(t, reservation(1, l), 0, 100))
}

func testLateSettle(t testing.TB, s subject) {
	l := calendar(100, window)
	late, cancelled := reservation(60, l), reservation(20, l)
	s.requireReserved(t, late, 60)
	s.requireReserved(t, cancelled, 80)
	s.requireChangeAfter(t, window, l, 80, 0)
	s.requireReserved(t, reservation(50, l), 50)
	s.settle(t, late, 1000)
	s.cancel(t, cancelled)
	s.requireSpent(t, l, 50)
}
