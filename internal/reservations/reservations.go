// Package reservations is what package quota keeps: what a subject has spent of its limits,
// and what is reserved of them by requests that are being served.
package reservations

import (
	"context"
	"errors"
	"time"
)

// A Kind says what a limit is of.
type Kind int

// These are the kinds there are.
const (
	Requests Kind = iota // in a window
	Tokens               // in a window
	Slots                // requests at a time; there is no window
)

// A Limit is how much there is for a subject.
type Limit struct {
	// Name is the same for as long as what was spent counts: letters, digits and ":-+/_". It
	// says the kind and the window, and not N: that may change at any moment, and what was
	// spent by then counts.
	Name string
	Kind Kind
	N    int64 // requests, tokens or slots; 0: none

	// One of the two is the window, but for Slots. Length is of one that slides: what was
	// spent in the Length before now counts. Time is cut into pieces of Length since 1970;
	// what was spent in the piece before now's counts by the part of it that is not older
	// than Length, as if it had been spent evenly, rounded to the nearest: Cloudflare's sliding
	// window counter.
	Length time.Duration // whole milliseconds

	// Calendar are the beginnings of four windows that follow one another: of the one before
	// that of the caller's clock, of that, and of the two after it. What was spent in the
	// window of the store's clock counts.
	Calendar [4]time.Time
}

// A Reservation is of all limits of a subject, or of none. All of a subject have the same TTL:
// one that lasts for much longer is taken for one from before the clock was set back.
type Reservation struct {
	ID     string // of this one, never used before; letters and digits
	Limits []Limit
	Tokens int64         // at most this many will be spent, as is believed
	TTL    time.Duration // for how long it lasts if it is not renewed: see Store
}

// A Standing is where a subject stands with a limit.
type Standing struct {
	Spent int64         // of N, what is reserved included
	Reset time.Duration // until all of it is there again, if no more is spent; 0 for Slots
}

// A Reply is the reply to a Reservation.
type Reply struct {
	Standings []Standing // one for each limit, in their order: after the reservation, if it is made

	// Denied is the place in Limits of what was in the way: of several, the one that will be
	// for longest. -1: nothing was, and it is reserved.
	Denied int
	// Wait is after how long it would not be, if no more is spent: more than 0. It is Never
	// where N is too small, and Unknown of Slots, which are free when others end.
	Wait time.Duration
	// Held reports that only running reservations cause the denial, so the request may fit when
	// they end. It can be wrongly true for a sliding window. If many reservations are running, a
	// store can use totals that are a second old.
	Held bool
}

// What Wait may be.
const (
	Unknown time.Duration = 0
	Never   time.Duration = -1
)

// ErrLapsed says that there is no such reservation: it has ended, or has lapsed long ago.
var ErrLapsed = errors.New("reservations: there is no such reservation")

// ErrRefused says that the store is there, and has refused what it was asked.
var ErrRefused = errors.New("reservations: refused")

// Late is for how long a reservation that has lapsed is known.
const Late = 10 * time.Minute

// A Store has what subjects have spent. All methods may be called concurrently. They take two
// seconds at most; one, where there is no crowd.
//
// Time is the store's: the same for all processes. An error that is not ErrLapsed says that
// the store can't be asked, or does not know what became of the question; it is then
// [lock.ErrUnavailable], too, lock.ErrBusy where there is a crowd, or why ctx has ended.
//
// A reservation counts as spent: one request of each limit of Requests, its Tokens of each
// limit of Tokens, and for as long as it is there a slot. It is there until it is settled,
// or until its TTL has passed since it was made or renewed: then it has lapsed, and what it
// counts as, the slot excepted, stays spent. For as long as Late it can still be settled,
// cancelled, and renewed, which takes its slot again; after that whoever does is told
// ErrLapsed.
//
// A clock that is set back does not keep subjects waiting for longer than a window (a
// calendar's: until the end of it), nor slots for longer than a TTL; nothing is forgotten by
// it, nor by one that is set forward by less than a window.
type Store interface {
	// Reserve makes r if each of its limits allows it, and otherwise changes nothing. With
	// the ID of a reservation that is there it does nothing either, and replies as if it had
	// just been made.
	Reserve(ctx context.Context, subject string, r Reservation) (Reply, error)

	// Look replies what Reserve would, and reserves nothing.
	Look(ctx context.Context, subject string, r Reservation) (Reply, error)

	// Settle ends a reservation. Of each limit of Tokens it counts tokens, 0 or more, from
	// then on in place of what was reserved, in the window in which that was: a sum that may
	// be larger than the limit. One whose window is not counted any more changes nothing.
	Settle(ctx context.Context, subject, id string, tokens int64) error

	// Cancel ends a reservation as if it had not been made. One that was given up, and comes
	// soon after that, is not made.
	Cancel(ctx context.Context, subject, id string) error

	// Renew has a reservation last for another TTL from now.
	Renew(ctx context.Context, subject, id string, ttl time.Duration) error
}
