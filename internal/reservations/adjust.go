package reservations

import (
	"context"
	"math"
)

// A ScopedStore is a [Store] with several independent sets of counters, which can be corrected.
type ScopedStore interface {
	Store

	// In returns the same store for the counters in ns.
	In(ns Namespace) ScopedStore

	// Adjust adds delta to the current usage of l, which must have a window. The count does not
	// fall below the running reservations, because their settlement subtracts them.
	Adjust(ctx context.Context, subject string, l Limit, delta int64) error
}

// A Namespace separates the counters of equal subjects. A store starts in the zero Namespace.
type Namespace struct {
	Scope string // letters, digits, "-" and "_"
	Money bool   // whether the tokens are millionths of a currency unit
}

// Everything is at least as large as any count, so adjusting by -Everything resets a count.
const Everything = 2 * maxCount

// Adjust follows the rules of [ScopedStore].
func (s *Subject) Adjust(now int64, l Limit, delta int64) {
	s.holds.advance(now, 0)
	w := l.window(now)
	c := s.counts[l.Name].at(w)
	running := count{start: c.start, startBefore: c.startBefore}
	for _, h := range s.holds.live {
		for _, in := range h.counted {
			if in.name == l.Name {
				running.add(in.start, l.need(Reservation{Tokens: h.tokens}))
			}
		}
	}
	wanted := c.spent + delta
	c.spent = min(max(wanted, min(running.spent, c.spent)), maxCount)
	if length := l.Length.Milliseconds(); length > 0 && wanted < c.spent {
		// The rest comes from the previous period, which counts only in part.
		elapsed := max(0, now-c.start)
		target := max(0, l.faded(c.before, elapsed)+wanted-c.spent)
		before := int64(math.Floor(float64(target)*float64(length)/float64(length-elapsed) + 0.5))
		c.before = min(c.before, max(before, running.before))
	}
	if s.counts == nil {
		s.counts = make(map[string]count)
	}
	s.counts[l.Name], s.until = c, max(s.until, l.forgotten(c, w))
}
