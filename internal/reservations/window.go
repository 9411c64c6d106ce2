package reservations

import "math"

// All times in this file are milliseconds since 1970.

// A window holds the start times of the previous period, the current one and the next two. An
// unknown start time is 0.
type window struct{ before, start, next, afterNext int64 }

// window returns the window of l that contains now. If now is outside the periods of
// l.Calendar, window returns the nearest period.
func (l Limit) window(now int64) window {
	if length := l.Length.Milliseconds(); length > 0 {
		start := now - now%length
		return window{start - length, start, start + length, start + 2*length}
	}
	var b [6]int64 // Calendar, with an unknown start time at each end
	for i, t := range l.Calendar {
		b[i+1] = t.UnixMilli()
	}
	i := 1
	for i < 3 && now >= b[i+1] {
		i++
	}
	return window{b[i-1], b[i], b[i+1], b[i+2]}
}

// end returns the end of the period that begins at start, which must be w.start or w.next.
func (w window) end(start int64) int64 {
	if start == w.next {
		return w.afterNext
	}
	return w.next
}

// A count holds the usage of a limit in the period that begins at start, and in the previous
// period.
type count struct{ start, spent, startBefore, before int64 }

// at returns the count for the window w. The count can be ahead of w if the clock was set back.
// If it is one period ahead, counting continues in that period. If it is further ahead, its
// usage moves to the periods of w.
func (c count) at(w window) count {
	switch {
	case c.start == w.start, c.start == w.next && w.afterNext != 0:
		return c
	case c.start == w.before:
		return count{start: w.start, startBefore: c.start, before: c.spent}
	case c.start > w.start:
		return count{w.start, c.spent, w.before, c.before}
	default:
		return count{start: w.start, startBefore: w.before}
	}
}

// maxCount caps a count, because a float64 represents all integers only up to this value.
const maxCount = 1 << 53

// add adds n, which can be negative, to the period that begins at start. It does nothing if
// that period no longer counts. A later start selects the current period, because [count.at]
// has moved the usage there.
func (c *count) add(start, n int64) {
	switch {
	case start >= c.start:
		c.spent = min(max(0, c.spent+n), maxCount)
	case start == c.startBefore:
		c.before = min(max(0, c.before+n), maxCount)
	}
}

// faded returns the part of a period's usage that still counts at elapsed after the period's
// end. It rounds to the nearest integer, and a half down, so that a small limit admits its N
// requests evenly over each period. The Redis script must round in the same way.
func (l Limit) faded(spent, elapsed int64) int64 {
	length := l.Length.Milliseconds()
	return int64(math.Ceil(float64(spent)*float64(length-elapsed)/float64(length) - 0.5))
}

// fades returns the time after a period's end at which at most room of its usage still counts.
func (l Limit) fades(spent, room int64) (elapsed int64) {
	return int64(math.Ceil(float64(l.Length.Milliseconds()) * (float64(spent-room) - 0.5) / float64(spent)))
}

// spent returns the usage that counts against l at now.
func (l Limit) spent(c count, now int64) int64 {
	if l.Length == 0 {
		return c.spent
	}
	return c.spent + l.faded(c.before, max(0, now-c.start))
}

// wait returns the milliseconds until need fits into l. need must not fit now, and must not
// exceed l.N.
func (l Limit) wait(c count, w window, now, need int64) int64 {
	if l.Length == 0 {
		return max(1, w.end(c.start)-now)
	}
	length := l.Length.Milliseconds()
	from, fading, room := c.start, c.before, l.N-need-c.spent
	if room < 0 {
		from, fading, room = c.start+length, c.spent, l.N-need
	}
	return max(1, from+l.fades(fading, room)-now)
}

// reset returns the milliseconds until the usage is 0.
func (l Limit) reset(c count, w window, now int64) int64 {
	switch {
	case l.spent(c, now) == 0:
		return 0
	case l.Length == 0:
		return max(1, w.end(c.start)-now)
	case c.spent > 0:
		return max(1, c.start+l.Length.Milliseconds()+l.fades(c.spent, 0)-now)
	default:
		return max(1, c.start+l.fades(c.before, 0)-now)
	}
}

// forgotten returns the time after which c can be deleted.
func (l Limit) forgotten(c count, w window) int64 {
	if l.Length == 0 {
		return w.end(c.start)
	}
	return c.start + 2*l.Length.Milliseconds()
}
