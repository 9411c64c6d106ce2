package reservations

import (
	"container/heap"
	"math"
)

// A hold is a stored reservation.
type hold struct {
	id      string
	lapses  int64 // time at which the TTL ends
	refused bool  // whether it was cancelled before it was made
	tokens  int64
	counted []counted
	index   int // position in its queue
}

// counted identifies a window that a hold was charged to.
type counted struct {
	kind  Kind
	name  string
	start int64
}

// A holdSet stores the holds of a subject. It keeps the totals of the live holds, so that a
// request does not have to visit them. The zero value is empty.
type holdSet struct {
	byID         map[string]*hold
	live, lapsed holdQueue
	liveTokens   map[string]int64 // by name of the limit
	now          int64            // time that divides live from lapsed
	latest       int64            // upper bound of all lapse times
}

func (s *holdSet) add(h *hold) {
	if s.byID == nil {
		s.byID, s.liveTokens = make(map[string]*hold), make(map[string]int64)
	}
	s.byID[h.id], s.latest = h, max(s.latest, h.lapses)
	if h.lapses <= s.now {
		heap.Push(&s.lapsed, h)
		return
	}
	heap.Push(&s.live, h)
	s.addLiveTokens(h, h.tokens)
}

func (s *holdSet) remove(h *hold) {
	delete(s.byID, h.id)
	if h.lapses <= s.now {
		heap.Remove(&s.lapsed, h.index)
		return
	}
	heap.Remove(&s.live, h.index)
	s.addLiveTokens(h, -h.tokens)
}

func (s *holdSet) addLiveTokens(h *hold, n int64) {
	for _, c := range h.counted {
		if c.kind == Tokens {
			s.liveTokens[c.name] += n
		}
	}
}

// advance updates the totals for now, and removes the holds that lapsed more than Late ago.
// ttl is the TTL of the subject's reservations, or 0 if it is unknown.
func (s *holdSet) advance(now, ttl int64) {
	horizon := int64(math.MaxInt64)
	if ttl > 0 {
		horizon = now + 2*ttl
	}
	if now < s.now || s.latest > horizon { // the clock was set back
		all := s.byID
		*s = holdSet{now: now}
		for _, h := range all {
			if h.lapses > horizon {
				h.lapses = now + ttl
			}
			s.add(h)
		}
	}
	s.now = now
	for len(s.live) > 0 && s.live[0].lapses <= now {
		h := heap.Pop(&s.live).(*hold)
		s.addLiveTokens(h, -h.tokens)
		heap.Push(&s.lapsed, h)
	}
	for len(s.lapsed) > 0 && s.lapsed[0].lapses <= now-Late.Milliseconds() {
		s.remove(s.lapsed[0])
	}
}

// A holdQueue is a [heap.Interface] with the earliest lapse time first.
type holdQueue []*hold

func (q holdQueue) Len() int           { return len(q) }
func (q holdQueue) Less(i, j int) bool { return q[i].lapses < q[j].lapses }

func (q holdQueue) Swap(i, j int) {
	q[i], q[j] = q[j], q[i]
	q[i].index, q[j].index = i, j
}

func (q *holdQueue) Push(x any) {
	h := x.(*hold)
	h.index, *q = len(*q), append(*q, h)
}

func (q *holdQueue) Pop() any {
	last := len(*q) - 1
	h := (*q)[last]
	(*q)[last] = nil
	*q = (*q)[:last]
	return h
}
