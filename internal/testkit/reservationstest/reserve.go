package reservationstest

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/reservations"
)

func fits(t testing.TB, s subject) {
	s.reserves(t, of(60, requests(2), tokens(100), slots(2)), 1, 60, 1)
	s.reserves(t, of(40, requests(2), tokens(100), slots(2)), 2, 100, 2)
	s.reserves(t, of(7))
	s.reserves(t, of(0, tokens(100)), 100)
}

func allOrNone(t testing.TB, s subject) {
	s.reserves(t, of(60, requests(9), tokens(100), slots(1)), 1, 60, 1)
	s.denies(t, of(10, requests(9), tokens(100), slots(1)), 2, 1, 60, 1)
	s.denies(t, of(41, requests(9), tokens(100), slots(9)), 1, 1, 60, 1)
	s.denies(t, of(10, requests(1), tokens(100), slots(9)), 0, 1, 60, 1)
	s.has(t, requests(0), 1)
	s.has(t, tokens(0), 60)
	s.has(t, slots(0), 1)
}

func never(t testing.TB, s subject) {
	for _, l := range []reservations.Limit{requests(0), tokens(9), calendar(9, long), slots(0)} {
		require.Equal(t, reservations.Never, s.denies(t, of(10, l), 0, 0), l.Name)
	}
}

func unknown(t testing.TB, s subject) {
	r := of(1, slots(1))
	s.reserves(t, r, 1)
	require.Equal(t, reservations.Unknown, s.denies(t, of(1, slots(1)), 0, 1))
	s.settle(t, r, 1)
	s.reserves(t, of(1, slots(1)), 1)
}

func longest(t testing.TB, s subject) {
	spent := calendar(5, long/2) // the sliding one takes longer
	s.reserves(t, of(5, slots(1), spent, tokens(5)), 1, 5, 5)
	s.denies(t, of(1, slots(1), spent), 1, 1, 5)
	s.denies(t, of(5, spent, slots(1), tokens(5)), 2, 5, 1, 5)
	s.denies(t, of(5, tokens(5), slots(1), spent), 0, 5, 1, 5)
	s.denies(t, of(5, tokens(5), requests(0), slots(1), spent), 1, 5, 0, 1, 5)
}

func looks(t testing.TB, s subject) {
	look := func(r reservations.Reservation) reservations.Reply {
		reply, err := s.Look(t.Context(), s.name, r)
		require.NoError(t, err)
		return reply
	}
	for range 3 {
		reply := look(of(60, requests(9), tokens(100), slots(9)))
		require.Equal(t, -1, reply.Denied)
		isSpent(t, reply, 1, 60, 1)
	}
	s.reserves(t, of(60, requests(9), tokens(100), slots(9)), 1, 60, 1)
	reply := look(of(60, requests(9), tokens(100), slots(9)))
	require.Equal(t, 1, reply.Denied)
	require.Positive(t, reply.Wait)
	isSpent(t, reply, 1, 60, 1)
}

func again(t testing.TB, s subject) {
	r := of(60, requests(9), tokens(100), slots(1))
	for range 3 {
		s.reserves(t, r, 1, 60, 1)
	}
	s.settle(t, r, 50)
	s.has(t, tokens(0), 50)
	s.has(t, slots(0), 0)
}

func settles(t testing.TB, s subject) {
	less, more, nothing := of(60, tokens(100)), of(30, tokens(100)), of(5, tokens(100))
	s.reserves(t, less, 60)
	s.reserves(t, more, 90)
	s.settle(t, less, 10)
	s.has(t, tokens(0), 40)
	s.reserves(t, nothing, 45)
	s.settle(t, more, 300)
	s.has(t, tokens(0), 315)
	s.settle(t, nothing, 0)
	s.denies(t, of(1, tokens(100)), 0, 310)
	s.denies(t, of(0, tokens(100)), 0, 310)
	s.reserves(t, of(1, tokens(311)), 311)
}

func settlesOnce(t testing.TB, s subject) {
	r := of(60, requests(9), tokens(100))
	s.reserves(t, r, 1, 60)
	s.settle(t, r, 10)
	s.isOver(t, r)
	s.has(t, tokens(0), 10)
	s.has(t, requests(0), 1)
}

func requestsStay(t testing.TB, s subject) {
	r := of(60, requests(9), slots(1))
	s.reserves(t, r, 1, 1)
	s.settle(t, r, 0)
	s.has(t, requests(0), 1)
	s.has(t, slots(0), 0)
}

func cancels(t testing.TB, s subject) {
	other, r := of(20, requests(9), tokens(100), slots(9)), of(60, requests(9), tokens(100), slots(9))
	s.reserves(t, other, 1, 20, 1)
	s.reserves(t, r, 2, 80, 2)
	s.cancel(t, r)
	s.isOver(t, r)
	s.has(t, requests(0), 1)
	s.has(t, tokens(0), 20)
	s.has(t, slots(0), 1)
}

func lapses(t testing.TB, s subject) {
	r := of(60, requests(9), tokens(100), slots(1))
	r.TTL = short
	s.reserves(t, r, 1, 60, 1)
	eventually(t, func() bool { return s.spent(t, slots(0)) == 0 })
	s.has(t, requests(0), 1)
	s.has(t, tokens(0), 60)
	other := of(1, slots(1))
	s.reserves(t, other, 1)
	s.settle(t, r, 90) // which took longer
	s.isOver(t, r)
	s.has(t, requests(0), 1)
	s.has(t, tokens(0), 90)
	s.has(t, slots(0), 1)
}

// One that was given up does not come after all.
func cancelledBefore(t testing.TB, s subject) {
	r := of(60, requests(9), tokens(100), slots(9))
	require.ErrorIs(t, s.Cancel(t.Context(), s.name, r.ID), reservations.ErrLapsed)
	s.ask(t, r)
	s.isOver(t, r)
	s.has(t, requests(0), 0)
	s.has(t, tokens(0), 0)
	s.has(t, slots(0), 0)
}

// What others give back may be enough, or not.
func held(t testing.TB, s subject) {
	is := func(want bool, r reservations.Reservation) {
		t.Helper()
		reply := s.ask(t, r)
		require.Equal(t, 0, reply.Denied)
		require.Equal(t, want, reply.Held)
	}
	spent, running := of(30, requests(9), tokens(100)), of(60, requests(9), tokens(100))
	s.reserves(t, spent, 1, 30)
	s.settle(t, spent, 30)
	s.reserves(t, running, 2, 90)
	is(true, of(70, tokens(100)))
	is(false, of(71, tokens(100)))
	is(false, of(101, tokens(100)))
	is(false, of(1, requests(2)))
	is(true, of(1, slots(1)))
	is(false, of(1, slots(0)))
	is(false, of(50, reservations.Limit{Name: "another", Kind: reservations.Tokens, N: 49, Length: long}))
	require.False(t, s.ask(t, of(1, tokens(100))).Held)

	for range 20 { // enough for a store to cache its total
		require.Equal(t, -1, s.ask(t, of(1, tokens(200))).Denied)
	}
	for range 2 {
		is(true, of(170, tokens(200)))
		is(false, of(171, tokens(200)))
	}
}

// One that is renewed lasts for longer than it was made for, or for less.
func renews(t testing.TB, s subject) {
	r := of(60, tokens(100), slots(2))
	r.TTL = short
	s.reserves(t, r, 60, 1)
	s.renew(t, r, time.Minute)
	time.Sleep(2 * short)
	s.has(t, slots(0), 1)
	s.settle(t, r, 50)
	s.has(t, tokens(0), 50)

	shortened := of(1, slots(9))
	s.reserves(t, shortened, 1)
	s.renew(t, shortened, short)
	eventually(t, func() bool { return s.spent(t, slots(0)) == 0 })
	s.renew(t, shortened, time.Minute)
	s.has(t, slots(0), 1)
}

func everySlot(t testing.TB, s subject) {
	r := of(1, requests(9))
	s.reserves(t, r, 1)
	s.denies(t, of(1, slots(1)), 0, 1)
	s.reserves(t, of(1, slots(2)), 2)
	s.cancel(t, r)
	s.has(t, slots(0), 1)
}

func exact(t testing.TB, s subject) {
	const most = 1<<53 - 1
	l := calendar(most, long)
	r := of(most-1, l)
	s.reserves(t, r, most-1)
	s.reserves(t, of(1, l), most)
	s.denies(t, of(1, l), 0, most)
	s.settle(t, r, 1<<40+1)
	s.has(t, l, 1<<40+2)
}
