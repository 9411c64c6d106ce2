package quota

import (
	"fmt"
	"strings"
	"time"
)

// A Calendar is a window that follows the days or months of a time zone. Create one with
// [PerDay] or [PerMonth].
type Calendar struct {
	period period
	zone   *time.Location
}

type period int

const (
	none period = iota
	day
	month
)

// PerDay returns a window that restarts at each midnight in zone, or in UTC if zone is nil.
// When daylight saving time starts or ends, a day has 23 or 25 hours. All processes must use
// the same zone, so load it by name instead of using [time.Local].
func PerDay(zone *time.Location) Calendar { return calendarIn(day, zone) }

// PerMonth is like [PerDay], but the window restarts on the first day of each month.
func PerMonth(zone *time.Location) Calendar { return calendarIn(month, zone) }

func calendarIn(p period, zone *time.Location) Calendar {
	if zone == nil {
		zone = time.UTC
	}
	return Calendar{p, zone}
}

func (c Calendar) unit() string {
	if c.period == month {
		return "month"
	}
	return "day"
}

// zoneName returns the zone's name with only the characters that a store allows. A zone from
// [time.FixedZone] can have any name.
func (c Calendar) zoneName() string {
	return strings.Map(func(r rune) rune {
		switch {
		case 'a' <= r && r <= 'z', 'A' <= r && r <= 'Z', '0' <= r && r <= '9', strings.ContainsRune(":-+/_", r):
			return r
		default:
			return '_'
		}
	}, c.zone.String())
}

// beginnings returns the start times of the previous window, the current one and the next two.
func (c Calendar) beginnings(now time.Time) [4]time.Time {
	this := c.beginning(now)
	next := c.after(this)
	return [4]time.Time{c.beginning(this.Add(-1)), this, next, c.after(next)}
}

// beginning returns the start of the window that contains t.
func (c Calendar) beginning(t time.Time) time.Time {
	y, m, d := t.In(c.zone).Date()
	if c.period == month {
		d = 1
	}
	return firstInstant(y, m, d, c.zone)
}

// after returns the start of the window that follows the one starting at t. It loops because a
// zone can skip a date, as Samoa did when it crossed the date line.
func (c Calendar) after(t time.Time) time.Time {
	y, m, d := t.In(c.zone).Date()
	for n := 1; ; n++ {
		next := firstInstant(y, m, d+n, c.zone)
		if c.period == month {
			next = firstInstant(y, m+time.Month(n), 1, c.zone)
		}
		if next.After(t) {
			return next
		}
	}
}

// firstInstant returns the first instant at which the date in zone is the given one or later.
// If the clocks skip midnight, the day starts at 01:00. If midnight occurs twice, the day
// starts at the first one.
func firstInstant(y int, m time.Month, d int, zone *time.Location) time.Time {
	date := time.Date(y, m, d, 0, 0, 0, 0, time.UTC) // normalized
	// In every zone, the date starts less than 26 hours before its midnight in UTC.
	before := date.Add(-26 * time.Hour).In(zone)
	for {
		_, offset := before.Zone()
		midnight := date.Add(-time.Duration(offset) * time.Second).In(zone) // if this offset applies
		_, until := before.ZoneBounds()
		if until.IsZero() || midnight.Before(until) {
			if midnight.Before(before) {
				return before // The clocks skipped midnight.
			}
			return midnight
		}
		before = until
	}
}

// String describes c, as in "per month in Europe/Berlin".
func (c Calendar) String() string { return fmt.Sprintf("per %s in %v", c.unit(), c.zone) }
