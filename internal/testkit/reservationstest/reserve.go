package reservationstest

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/reservations"
)

func testWithinLimits(t testing.TB, s subject) {
	s.requireReserved(t, reservation(60, requests(2), tokens(100), slots(2)), 1, 60, 1)
	s.requireReserved(t, reservation(40, requests(2), tokens(100), slots(2)), 2, 100, 2)
	s.requireReserved(t, reservation(7))
	s.requireReserved(t, reservation(0, tokens(100)), 100)
}

func testAllOrNone(t testing.TB, s subject) {
	s.requireReserved(t, reservation(60, requests(9), tokens(100), slots(1)), 1, 60, 1)
	s.requireDenied(t, reservation(10, requests(9), tokens(100), slots(1)), 2, 1, 60, 1)
	s.requireDenied(t, reservation(41, requests(9), tokens(100), slots(9)), 1, 1, 60, 1)
	s.requireDenied(t, reservation(10, requests(1), tokens(100), slots(9)), 0, 1, 60, 1)
	s.requireSpent(t, requests(0), 1)
	s.requireSpent(t, tokens(0), 60)
	s.requireSpent(t, slots(0), 1)
}

func testWaitNever(t testing.TB, s subject) {
	for _, l := range []reservations.Limit{requests(0), tokens(9), calendar(9, long), slots(0)} {
		require.Equal(t, reservations.Never, s.requireDenied(t, reservation(10, l), 0, 0), l.Name)
	}
}

func testWaitUnknown(t testing.TB, s subject) {
	r := reservation(1, slots(1))
	s.requireReserved(t, r, 1)
	require.Equal(t, reservations.Unknown, s.requireDenied(t, reservation(1, slots(1)), 0, 1))
	s.settle(t, r, 1)
	s.requireReserved(t, reservation(1, slots(1)), 1)
}

func testLongestWait(t testing.TB, s subject) {
	spent := calendar(5, long/2) // ends earlier than the sliding window
	s.requireReserved(t, reservation(5, slots(1), spent, tokens(5)), 1, 5, 5)
	s.requireDenied(t, reservation(1, slots(1), spent), 1, 1, 5)
	s.requireDenied(t, reservation(5, spent, slots(1), tokens(5)), 2, 5, 1, 5)
	s.requireDenied(t, reservation(5, tokens(5), slots(1), spent), 0, 5, 1, 5)
	s.requireDenied(t, reservation(5, tokens(5), requests(0), slots(1), spent), 1, 5, 0, 1, 5)
}

func testLook(t testing.TB, s subject) {
	look := func(r reservations.Reservation) reservations.Reply {
		reply, err := s.Look(t.Context(), s.name, r)
		require.NoError(t, err)
		return reply
	}

	for range 3 {
		reply := look(reservation(60, requests(9), tokens(100), slots(9)))
		require.Equal(t, -1, reply.Denied)
		requireStandings(t, reply, 1, 60, 1)
	}

	s.requireReserved(t, reservation(60, requests(9), tokens(100), slots(9)), 1, 60, 1)
	reply := look(reservation(60, requests(9), tokens(100), slots(9)))
	require.Equal(t, 1, reply.Denied)
	require.Positive(t, reply.Wait)
	requireStandings(t, reply, 1, 60, 1)
}

func testRepeatedReserve(t testing.TB, s subject) {
	r := reservation(60, requests(9), tokens(100), slots(1))
	for range 3 {
		s.requireReserved(t, r, 1, 60, 1)
	}
	s.settle(t, r, 50)
	s.requireSpent(t, tokens(0), 50)
	s.requireSpent(t, slots(0), 0)
}

func testSettle(t testing.TB, s subject) {
	less, more, nothing := reservation(60, tokens(100)), reservation(30, tokens(100)), reservation(5, tokens(100))
	s.requireReserved(t, less, 60)
	s.requireReserved(t, more, 90)

	s.settle(t, less, 10)
	s.requireSpent(t, tokens(0), 40)
	s.requireReserved(t, nothing, 45)

	s.settle(t, more, 300)
	s.requireSpent(t, tokens(0), 315)

	s.settle(t, nothing, 0)
	s.requireDenied(t, reservation(1, tokens(100)), 0, 310)
	s.requireDenied(t, reservation(0, tokens(100)), 0, 310)
	s.requireReserved(t, reservation(1, tokens(311)), 311)
}

func testSettleOnce(t testing.TB, s subject) {
	r := reservation(60, requests(9), tokens(100))
	s.requireReserved(t, r, 1, 60)
	s.settle(t, r, 10)
	s.requireEnded(t, r)
	s.requireSpent(t, tokens(0), 10)
	s.requireSpent(t, requests(0), 1)
}

func testSettleKeepsRequest(t testing.TB, s subject) {
	r := reservation(60, requests(9), slots(1))
	s.requireReserved(t, r, 1, 1)
	s.settle(t, r, 0)
	s.requireSpent(t, requests(0), 1)
	s.requireSpent(t, slots(0), 0)
}

func testCancel(t testing.TB, s subject) {
	other, r := reservation(20, requests(9), tokens(100), slots(9)), reservation(60, requests(9), tokens(100), slots(9))
	s.requireReserved(t, other, 1, 20, 1)
	s.requireReserved(t, r, 2, 80, 2)
	s.cancel(t, r)
	s.requireEnded(t, r)
	s.requireSpent(t, requests(0), 1)
	s.requireSpent(t, tokens(0), 20)
	s.requireSpent(t, slots(0), 1)
}

func testLapse(t testing.TB, s subject) {
	r := reservation(60, requests(9), tokens(100), slots(1))
	r.TTL = short
	s.requireReserved(t, r, 1, 60, 1)

	s.requireChangeAfter(t, short, slots(0), 1, 0)
	s.requireSpent(t, requests(0), 1)
	s.requireSpent(t, tokens(0), 60)

	other := reservation(1, slots(1))
	s.requireReserved(t, other, 1)
	s.settle(t, r, 90) // a lapsed reservation can still be settled
	s.requireEnded(t, r)
	s.requireSpent(t, requests(0), 1)
	s.requireSpent(t, tokens(0), 90)
	s.requireSpent(t, slots(0), 1)
}

func testCancelBeforeReserve(t testing.TB, s subject) {
	r := reservation(60, requests(9), tokens(100), slots(9))
	require.ErrorIs(t, s.Cancel(t.Context(), s.name, r.ID), reservations.ErrLapsed)
	s.reserve(t, r)
	s.requireEnded(t, r)
	s.requireSpent(t, requests(0), 0)
	s.requireSpent(t, tokens(0), 0)
	s.requireSpent(t, slots(0), 0)
}

// Held must be set only if the request would fit without the running reservations.
func testHeld(t testing.TB, s subject) {
	requireHeld := func(want bool, r reservations.Reservation) {
		t.Helper()
		reply := s.reserve(t, r)
		require.Equal(t, 0, reply.Denied)
		require.Equal(t, want, reply.Held)
	}

	spent, running := reservation(30, requests(9), tokens(100)), reservation(60, requests(9), tokens(100))
	s.requireReserved(t, spent, 1, 30)
	s.settle(t, spent, 30)
	s.requireReserved(t, running, 2, 90)

	requireHeld(true, reservation(70, tokens(100)))
	requireHeld(false, reservation(71, tokens(100)))
	requireHeld(false, reservation(101, tokens(100)))
	requireHeld(false, reservation(1, requests(2)))
	requireHeld(true, reservation(1, slots(1)))
	requireHeld(false, reservation(1, slots(0)))
	requireHeld(false, reservation(50, reservations.Limit{Name: "another", Kind: reservations.Tokens, N: 49, Length: long}))
	require.False(t, s.reserve(t, reservation(1, tokens(100))).Held)

	for range 20 { // enough for a store to cache its total
		require.Equal(t, -1, s.reserve(t, reservation(1, tokens(200))).Denied)
	}
	for range 2 {
		requireHeld(true, reservation(170, tokens(200)))
		requireHeld(false, reservation(171, tokens(200)))
	}
}

// A renewal can lengthen or shorten the lifetime of a reservation.
func testRenew(t testing.TB, s subject) {
	r := reservation(60, tokens(100), slots(2))
	r.TTL = short
	s.requireReserved(t, r, 60, 1)
	s.renew(t, r, time.Minute)
	s.requireChangeAfter(t, time.Minute, slots(0), 1, 0)
	s.settle(t, r, 50)
	s.requireSpent(t, tokens(0), 50)

	shortened := reservation(1, slots(9))
	s.requireReserved(t, shortened, 1)
	s.renew(t, shortened, short)
	s.requireChangeAfter(t, short, slots(0), 1, 0)
	s.renew(t, shortened, time.Minute)
	s.requireSpent(t, slots(0), 1)
}

func testEveryReservationTakesASlot(t testing.TB, s subject) {
	r := reservation(1, requests(9))
	s.requireReserved(t, r, 1)
	s.requireDenied(t, reservation(1, slots(1)), 0, 1)
	s.requireReserved(t, reservation(1, slots(2)), 2)
	s.cancel(t, r)
	s.requireSpent(t, slots(0), 1)
}

func testLargeCounts(t testing.TB, s subject) {
	const maxCount = 1<<53 - 1
	l := calendar(maxCount, long)
	r := reservation(maxCount-1, l)
	s.requireReserved(t, r, maxCount-1)
	s.requireReserved(t, reservation(1, l), maxCount)
	s.requireDenied(t, reservation(1, l), 0, maxCount)
	s.settle(t, r, 1<<40+1)
	s.requireSpent(t, l, 1<<40+2)
}
