package renew

import (
	"container/heap"
	"context"
	"math/rand/v2"
	"slices"
	"time"
)

// A Status describes who has a lock, from the view of one token.
type Status int

// States of a lock.
const (
	Unknown     Status = iota // the server did not run the command, or did not reply
	Owned                     // the token has the lock
	Interrupted               // the token has the lock, and its holder must stop
	Taken                     // another token has the lock
	Missing                   // no token has the lock
)

// A Lease is a pointer to a struct that embeds [State].
type Lease interface{ state() *State }

// State is the part of a lease that a [Scheduler] manages. Between Add and Remove, the
// scheduler's mutex guards all fields except TTL and Cancel.
type State struct {
	TTL       time.Duration
	Cancel    context.CancelCauseFunc // cancels the holder's context
	Until     time.Time               // end of validity
	Due       time.Time               // next renewal, or Until while a renewal is pending
	RoundTrip time.Duration           // duration of the last acquire or renewal
	Lost      error                   // why the lease ended before its release

	dueIndex, readyIndex int            // positions in the heaps, from 1; 0 means absent
	queue                heap.Interface // the heap of readyIndex
	sending              chan struct{}  // closed after the reply or the timeout of the latest renewal
}

func (st *State) state() *State { return st }

// NextRenewal returns when to renew after a command, sent at sent, has just set the TTL.
// The renewal's reply should arrive after a third of the TTL, so a slow link renews
// earlier, possibly at once. Jitter separates leases that began together.
func (st *State) NextRenewal(sent time.Time) time.Time {
	st.RoundTrip = time.Since(sent)
	return sent.Add(st.RenewalDelay())
}

// RenewalDelay returns the jittered time from the start of a TTL to its renewal.
func (st *State) RenewalDelay() time.Duration { return st.TTL/3 - st.RoundTrip - rand.N(st.TTL/15+1) }

func (st *State) scheduled() bool { return st.dueIndex != 0 }
func (st *State) pending() bool   { return st.readyIndex != 0 || st.sending != nil }

// maxRenewalWait leaves a lease time for a second attempt on another connection, but
// always allows for a dial and a round trip.
func (st *State) maxRenewalWait() time.Duration {
	return max(time.Until(st.Until)*2/3, 3*st.RoundTrip)
}

// A leaseHeap is a min-heap for container/heap.
type leaseHeap[L Lease] struct {
	items []L
	key   func(*State) (order time.Time, index *int)
}

func byDue(st *State) (time.Time, *int)    { return st.Due, &st.dueIndex }
func byExpiry(st *State) (time.Time, *int) { return st.Until, &st.readyIndex }

func (h *leaseHeap[L]) Len() int { return len(h.items) }

func (h *leaseHeap[L]) Less(i, j int) bool {
	a, _ := h.key(h.items[i].state())
	b, _ := h.key(h.items[j].state())
	return a.Before(b)
}

func (h *leaseHeap[L]) Swap(i, j int) {
	h.items[i], h.items[j] = h.items[j], h.items[i]
	h.setIndex(h.items[i], i+1)
	h.setIndex(h.items[j], j+1)
}

func (h *leaseHeap[L]) Push(x any) {
	h.items = append(h.items, x.(L))
	h.setIndex(x.(L), len(h.items))
}

func (h *leaseHeap[L]) Pop() any {
	n := len(h.items)
	last := h.items[n-1]
	h.items = slices.Delete(h.items, n-1, n)
	h.setIndex(last, 0)
	return last
}

func (h *leaseHeap[L]) setIndex(lease L, i int) {
	_, index := h.key(lease.state())
	*index = i
}
