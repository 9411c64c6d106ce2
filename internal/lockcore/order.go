package lockcore

import (
	"context"
	"fmt"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/middleware/lock"
)

// This file decides which process gets a key next, if the processes poll for it.
//
// An attempt can carry a ticket, and the store reserves the key for the lowest one. A reserved
// key stays idle from its release until its process polls again, so order costs throughput.
// There are therefore two rules:
//
//   - A user's few overlapping requests form a short queue. Each caller uses its arrival as its
//     ticket, so the callers run in order. They poll often, to keep the idle times short. See
//     arrivalTicket and backoffStep.
//   - On a hot key, a process serves its own callers until another process is overdue. See
//     processTicket.

const (
	// maxShortQueue limits the callers of a process that compete by their arrival. It counts the
	// callers in the queue, and those that the process has just served in a row, so that the end of
	// a large burst adds no hand-offs. With more callers, the key is hot. heatTable finds the other
	// hot keys.
	maxShortQueue = 4

	// pollsPerStep is the number of attempts after which the backoff of a short queue doubles.
	pollsPerStep = 4

	// minOrderedWait is the shortest wait for which a caller gets a ticket. The network alone
	// reorders requests that are closer together.
	minOrderedWait = 10 * time.Millisecond

	// maxTimeUntilOverdue is the longest wait after which a caller or a process is overdue.
	maxTimeUntilOverdue = 500 * time.Millisecond

	// newcomerPenalty is added to a caller's ticket until the caller is overdue. It exceeds any
	// plausible clock skew. Without it, each new caller of a process with a slow clock would
	// overtake the callers that wait in other processes.
	newcomerPenalty = time.Hour

	// headStart is the time by which the next caller's reservation precedes a release. The
	// reservation only has to reach the store first. A wait for its reply would add a round trip
	// to each hand-off.
	headStart = time.Millisecond

	// hotPause is how long a hot key accepts no reservation after one was used. It limits the rate
	// of hand-offs when many processes wait.
	hotPause = 100 * time.Millisecond
)

// ErrReserved means that the key is busy, and that the claim's ticket is next.
var ErrReserved = fmt.Errorf("%w, and reserved for this process", lock.ErrBusy)

// A Ticket is the priority of a claim, as a time in Unix microseconds. The lowest ticket is
// served first. 0 is no ticket.
type Ticket int64

// ticketAt uses the local clock. Correcting it by the store's fences would starve a process that
// has had no grant yet, if the store's clock is slow.
func ticketAt(t time.Time) Ticket { return Ticket(t.UnixMicro()) }

// lowerTicket returns the ticket that is served first, or 0 if both are 0.
func lowerTicket(a, b Ticket) Ticket {
	if a == 0 || b == 0 {
		return max(a, b)
	}
	return min(a, b)
}

// A FairBackend is a [Backend] without a queue in which one waiting process can
// reserve a key. Without reservations, a process that acquires the key again
// right after each release would starve the processes that poll.
//
// Acquire follows these rules:
//   - A reserved key is busy for claims with a higher ticket or without a ticket.
//   - If another claim with a ticket finds the key held, it reserves the key for
//     [Backoff.ReservationTTL], and gets [ErrReserved].
//   - A grant ends the reservation, and starts the claim's Pause. No claim can reserve the key
//     during that time.
type FairBackend interface {
	Backend

	// Reserve reserves the key by the rules of Acquire, but never takes it. The claim has no
	// token. Reserve reports whether the key is now reserved for the claim's ticket.
	Reserve(ctx context.Context, c Claim) bool

	// Unreserve ends the key's reservation if it belongs to ticket.
	Unreserve(ctx context.Context, key string, ticket Ticket) error
}

// ReservationTTL returns a time that covers the pause until the next attempt. A
// process that crashes while it waits blocks the key for that long.
func (b Backoff) ReservationTTL(c Claim) time.Duration {
	return min(b.Max+300*time.Millisecond, c.TTL)
}

// ticket returns the ticket for the next attempt of the contender c.
func (l *Locker) ticket(c *caller) Ticket {
	ticket := lowerTicket(l.arrivalTicket(c), c.processTicket())

	// The reservation of this process would block a higher ticket.
	return lowerTicket(ticket, Ticket(c.state.reservation.Load()))
}

// arrivalTicket returns the ticket of a caller in a short queue, and 0 for other callers.
func (l *Locker) arrivalTicket(c *caller) Ticket {
	waited := time.Since(c.arrival())
	if waited < minOrderedWait || !l.keepsOrder(c) {
		return 0
	}
	if waited < c.timeUntilOverdue() {
		return ticketAt(c.arrival().Add(newcomerPenalty))
	}
	return ticketAt(c.arrival())
}

// processTicket returns the time at which the process began to poll, or 0 until it is overdue.
func (c *caller) processTicket() Ticket {
	s := c.state
	if s.busyAttempts == 0 || time.Since(s.firstBusy) < c.timeUntilOverdue() {
		return 0
	}
	return ticketAt(s.firstBusy)
}

// keepsOrder reports whether c competes with other processes by its arrival. An interrupting
// caller does not, because it would only start work that a newer caller is about to stop.
func (l *Locker) keepsOrder(c *caller) bool {
	if l.fair == nil || c.options.Wait == 0 || c.interrupts() {
		return false
	}
	callers := int(c.state.servedInARow.Load()) + l.queue.Ahead(c.key)
	return callers <= maxShortQueue && !l.heat.isHot(c)
}

// pauseAfterGrant returns the Pause for a claim of c. A short queue has almost none, because a quick
// handler would end before the next caller could reserve the key.
func (l *Locker) pauseAfterGrant(c *caller) time.Duration {
	if l.keepsOrder(c) {
		return time.Millisecond // Redis rejects an expiry of 0
	}
	return hotPause
}

// backoffStep returns how far the backoff of the contender c has grown. In a short queue, most
// hand-offs leave the key idle until a poll, so the backoff grows more slowly.
func (l *Locker) backoffStep(c *caller) int {
	if l.keepsOrder(c) {
		return 1 + (c.state.busyAttempts-1)/pollsPerStep
	}
	return c.state.busyAttempts
}

// contended reports whether the contender c has found its key held, in this process or in another.
func (c *caller) contended() bool { return c.turn.Waited() || c.state.busyAttempts > 0 }

func (c *caller) arrival() time.Time { return c.deadline.Add(-c.options.Wait) }

func (c *caller) timeUntilOverdue() time.Duration {
	return min(c.options.Wait/4, maxTimeUntilOverdue)
}

// wakeWhenOverdue calls wake when the ticket of c loses its newcomerPenalty. c must then renew its
// reservation immediately, before a later caller becomes overdue too and takes it over.
func (l *Locker) wakeWhenOverdue(c *caller, wake func()) (stop func() bool) {
	overdue := c.arrival().Add(c.timeUntilOverdue())
	if !l.keepsOrder(c) || !time.Now().Before(overdue) {
		return func() bool { return false }
	}
	return time.AfterFunc(time.Until(overdue), wake).Stop
}

// reserveForNext reserves key for the caller behind the holder, before the holder releases the key.
// That caller has made no attempt yet, so a later caller in another process can have the
// reservation.
//
// reserveForNext returns nil if there is nothing to reserve. Otherwise it waits for at most
// headStart, and returns a channel that is closed when the call to the store has ended.
func (l *Locker) reserveForNext(ctx context.Context, key string) <-chan struct{} {
	next, waiting := l.queue.Next(key)
	if !waiting {
		return nil
	}
	ticket := l.arrivalTicket(next)
	if ticket == 0 {
		return nil
	}

	done := make(chan struct{})
	go func() {
		defer close(done)
		ctx, cancel := l.callContext(ctx)
		defer cancel()
		if l.fair.Reserve(ctx, Claim{Key: key, TTL: next.options.TTL, Ticket: ticket}) {
			next.state.reservation.Store(int64(ticket))
		}
	}()
	base.SleepOrWake(l.lifetime, headStart, done)
	return done
}

// unreserve ends the reservation if c was the last caller in the key's queue.
func (l *Locker) unreserve(ctx context.Context, c *caller) {
	if l.fair == nil {
		return
	}
	if head, waiting := l.queue.Head(c.key); waiting && head.state == c.state {
		return
	}
	ticket := Ticket(c.state.reservation.Swap(0))
	if ticket == 0 {
		return
	}

	ctx, cancel := l.callContext(ctx)
	defer cancel()
	_ = l.fair.Unreserve(ctx, c.key, ticket) // if this fails, the reservation expires
}
