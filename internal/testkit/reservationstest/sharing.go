package reservationstest

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/reservations"
)

func testIndependentLimits(t testing.TB, s subject) {
	var all []reservations.Limit
	for _, name := range []string{"a", "A", "a:1", "a/1", "a-1", "a+1", "a_1", "1", "t", "r"} {
		l := tokens(100)
		l.Name = name
		all = append(all, l)
	}

	for i, l := range all {
		s.requireReserved(t, reservation(int64(i)+1, l), int64(i)+1)
	}
	for i, l := range all {
		s.requireSpent(t, l, int64(i)+1)
	}
}

func testIndependentSubjects(t testing.TB, s subject) {
	names := []string{"", "a", "a ", "A", "{a}", "a}", "%7Ba%7D", "a:quota", "a:quota:held", "\n", "é", "\xff", strings.Repeat("k", 1000)}
	for i, name := range names {
		other := subject{s.Opened, s.name + name}
		other.requireReserved(t, reservation(int64(i)+1, tokens(100), slots(9)), int64(i)+1, 1)
	}
	for i, name := range names {
		subject{s.Opened, s.name + name}.requireSpent(t, tokens(0), int64(i)+1)
	}
}

func testSharedSubject(t testing.TB, s subject) {
	peer := subject{Opened{s.Peer, s.Store}, s.name}
	r := reservation(60, tokens(100), slots(9))
	s.requireReserved(t, r, 60, 1)
	peer.requireSpent(t, tokens(0), 60)
	peer.requireDenied(t, reservation(60, tokens(100)), 0, 60)
	peer.renew(t, r, time.Minute)
	peer.settle(t, r, 10)
	s.requireEnded(t, r)
	s.requireSpent(t, tokens(0), 10)
}

// concurrently calls do on n goroutines. Half of the goroutines use the peer.
func (s subject) concurrently(n int, do func(reservations.Store)) {
	done := make(chan struct{}, n)
	for i := range n {
		go func() {
			defer func() { done <- struct{}{} }()
			do([]reservations.Store{s.Store, s.Peer}[i%2])
		}()
	}
	for range n {
		<-done
	}
}

func testConcurrentReserve(t testing.TB, s subject) {
	var made, failed atomic.Int64
	s.concurrently(12, func(store reservations.Store) {
		reply, err := store.Reserve(t.Context(), s.name, reservation(30, requests(90), tokens(100), slots(40)))
		switch {
		case err != nil:
			failed.Add(1)
		case reply.Denied < 0:
			made.Add(1)
		}
	})

	require.Zero(t, failed.Load())
	require.EqualValues(t, 3, made.Load())
	s.requireSpent(t, requests(0), 3)
	s.requireSpent(t, tokens(0), 90)
	s.requireSpent(t, slots(0), 3)
}

func testConcurrentSettle(t testing.TB, s subject) {
	r := reservation(60, tokens(100))
	s.requireReserved(t, r, 60)
	var settled atomic.Int64
	s.concurrently(12, func(store reservations.Store) {
		if store.Settle(context.WithoutCancel(t.Context()), s.name, r.ID, 70) == nil {
			settled.Add(1)
		}
	})
	require.EqualValues(t, 1, settled.Load())
	s.requireSpent(t, tokens(0), 70)
}
