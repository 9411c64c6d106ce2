package lockcore

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/lockcore/turn"
	"github.com/reqlock/reqlock/middleware/lock"
)

// finalAttemptGap limits the attempts of a crowd whose waits end one after another.
const finalAttemptGap = 50 * time.Millisecond

// keyState is shared by the callers in one key's queue. A new contender
// continues the backoff of its predecessor, so a long queue costs the back end
// no more than a single caller.
type keyState struct {
	reachable    atomic.Bool  // whether the back end answered the latest attempt
	servedInARow atomic.Int32 // the number of releases since the queue was empty or another process held the key
	reservation  atomic.Int64 // the Ticket with which this process has reserved the key, or 0

	// Only the contender uses these fields.
	busyAttempts        int       // the backoff's count of attempts that found the key held; 0 after a grant
	firstBusy, lastBusy time.Time // the ends of the first and the latest such attempt
	next                bool      // whether the latest attempt returned ErrReserved
	lastFinal           time.Time // the end of the latest attempt at a caller's deadline
}

// record updates the backoff with the result of an attempt.
func (s *keyState) record(err error) {
	wasNext := s.next
	s.next = errors.Is(err, ErrReserved)
	switch {
	case err == nil:
		if s.busyAttempts > 0 {
			s.servedInARow.Store(0)
		}
		s.busyAttempts = 0
		s.reservation.Store(0)
	case errors.Is(err, lock.ErrBusy):
		s.lastBusy = time.Now()
		s.busyAttempts++
		if s.busyAttempts == 1 {
			s.firstBusy = s.lastBusy
		}
	}
	if s.next && !wasNext {
		s.busyAttempts = 1 // after the release, the key is idle until the next attempt
	}
}

// Acquire implements [lock.Locker].
func (l *Locker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	if key == "" {
		return nil, fmt.Errorf("%s: acquire: the key is empty", l.config.Name)
	}
	if err := o.Check(); err != nil {
		return nil, fmt.Errorf("%s: acquire: %w", l.config.Name, err)
	}
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	c := newCaller(key, o.WithDefaults())
	ls, err := l.acquire(ctx, c)
	if err != nil && !errors.Is(err, lock.ErrUnavailable) {
		l.unreserve(ctx, c)
	}
	if ctx.Err() != nil {
		if err == nil {
			_ = ls.Release(ctx) // a failed release continues in the background
		}
		return nil, context.Cause(ctx)
	}
	if err != nil {
		return nil, err
	}
	return ls, nil
}

func (l *Locker) acquire(ctx context.Context, c *caller) (*lease, error) {
	if l.load.Overloaded() {
		return nil, l.unavailable(lag.ErrOverloaded)
	}
	if err := l.checkAvailable(); err != nil {
		return nil, err
	}
	if err := l.waitInQueue(ctx, c); err != nil {
		return nil, err
	}
	ls, err := l.contend(ctx, c)
	if err != nil && c.queued.Waits {
		err = l.withdraw(ctx, c.queued, err)
	}
	switch {
	case errors.Is(err, lock.ErrUnavailable):
		c.turn.Fail(err)
	case err != nil:
		c.turn.Pass()
	case c.turn.AnyBehind(c.yieldsTo):
		ls.cancel(lock.ErrInterrupted)
	}
	return ls, err
}

// waitInQueue returns nil when c has become the contender.
func (l *Locker) waitInQueue(ctx context.Context, c *caller) error {
	err := l.join(c)
	if err == nil {
		l.interruptLocalHolder(c)
		err = c.turn.Wait(ctx, c.options.Wait)
	}
	if errors.Is(err, turn.ErrQuit) {
		return l.unavailable(errClosed)
	}
	if _, busy := base.As[*lock.BusyError](err); busy {
		if outage := l.shareAttempt(ctx, c); outage != nil {
			return outage
		}
	}
	return err
}

func (l *Locker) join(c *caller) (err error) {
	var refuse func(*caller) error
	if c.options.Work != "" {
		refuse = c.refuseDuplicate
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if head, ok := l.queue.Head(c.key); ok {
		c.state = head.state
	} else {
		c.state = new(keyState)
	}
	c.turn, err = l.queue.Join(c.key, c, c.options.Wait, c.options.MaxQueue, refuse)
	return err
}

// contend tries to acquire the key until the caller's wait ends.
func (l *Locker) contend(ctx context.Context, c *caller) (*lease, error) {
	retry := c.turn.Waited() && c.state.busyAttempts > 0
	for ; !retry || l.waitForRetry(ctx, c); retry = true {
		if ls, err := l.leadAttempt(ctx, c); !errors.Is(err, lock.ErrBusy) {
			return ls, err
		}
		if err := l.interruptRemoteHolder(ctx, c); err != nil {
			return nil, err
		}
	}
	if err := l.checkAvailable(); err != nil {
		return nil, err
	}
	// The holder can have released the key since the latest poll.
	polled := l.sessions == nil && c.state.lastBusy.Before(c.deadline)
	if polled && ctx.Err() == nil && time.Since(c.state.lastFinal) >= finalAttemptGap {
		if ls, err := l.leadAttempt(ctx, c); !errors.Is(err, lock.ErrBusy) {
			return ls, err
		}
		c.state.lastFinal = time.Now()
	}
	return nil, &lock.BusyError{Err: lock.ErrBusy, Ahead: 1}
}

// waitForRetry reports whether the next attempt became due before the caller's
// wait ended.
func (l *Locker) waitForRetry(ctx context.Context, c *caller) bool {
	ctx, cancel := context.WithDeadline(ctx, c.deadline)
	defer cancel()
	defer context.AfterFunc(l.lifetime, cancel)()

	pause, endPause := context.WithCancel(ctx)
	defer endPause()
	defer l.wakeWhenOverdue(c, endPause)()
	l.backend.Wait(pause, c.key, c.state.busyAttempts, c.state.lastBusy)
	return ctx.Err() == nil
}

// A caller is one call of Acquire.
type caller struct {
	key      string
	options  lock.Options
	deadline time.Time // the end of the wait
	intent   intent
	run      string // the name in a lock.SameError
	queued   Claim  // the claim in a SessionBackend; zero for other back ends

	state *keyState
	turn  *turn.Turn[string, *caller]
	lease atomic.Pointer[lease] // nil until the caller holds the key
}

func newCaller(key string, o lock.Options) *caller {
	arrived := time.Now()
	c := &caller{key: key, options: o, deadline: arrived.Add(o.Wait)}
	if o.Work != "" {
		sum := sha256.Sum256([]byte(o.Work))
		c.intent.work, c.run = hex.EncodeToString(sum[:16]), rand.Text()
	}
	if o.Interrupt {
		if !o.Since.IsZero() {
			arrived = o.Since
		}
		c.intent.arrived = arrived.UnixMicro()
	}
	return c
}

// refuseDuplicate returns a [lock.SameError] if ahead has the same Work as c.
func (c *caller) refuseDuplicate(ahead *caller) error {
	if ahead.options.Wait == 0 && ahead.lease.Load() == nil {
		return nil // a try neither holds nor waits yet
	}
	except := c.options.Except
	if !c.intent.sameWork(ahead.intent) || slices.Contains(except, ahead.run) || slices.Contains(except, lock.AnyRun) {
		return nil
	}
	return &lock.SameError{Run: ahead.run}
}

func (c *caller) interrupts() bool { return c.options.Interrupt && c.options.Wait > 0 }

// yieldsTo reports whether c must stop for a caller that waits behind it.
func (c *caller) yieldsTo(waiter *caller) bool {
	return waiter.interrupts() && !waiter.intent.sameWork(c.intent)
}

// An intent is the part of a token from which other processes decide whether to
// interrupt the holder.
type intent struct {
	work    string // a digest of Options.Work, or ""
	arrived int64  // the arrival in Unix microseconds; 0 without Options.Interrupt
}

func (i intent) sameWork(other intent) bool { return i.work != "" && i.work == other.work }

// newToken returns "random" for the zero intent, and otherwise "random.work.arrived".
func (i intent) newToken() string {
	if i == (intent{}) {
		return rand.Text()
	}
	return rand.Text() + "." + i.work + "." + strconv.FormatInt(i.arrived, 10)
}

// parseIntent returns the zero intent for the token of another library.
func parseIntent(token string) intent {
	parts := strings.Split(token, ".")
	if len(parts) != 3 {
		return intent{}
	}
	arrived, err := strconv.ParseInt(parts[2], 10, 64)
	if err != nil {
		return intent{}
	}
	return intent{work: parts[1], arrived: arrived}
}

// leadAttempt makes the contender's attempt, which concurrent callers can share.
func (l *Locker) leadAttempt(ctx context.Context, c *caller) (ls *lease, err error) {
	if err := l.limiter.enter(ctx, max(time.Until(c.deadline), l.config.Timeout)); err != nil {
		return nil, cmp.Or(ctx.Err(), l.unavailable(err))
	}
	defer func(start time.Time) {
		if l.sessions != nil { // in other back ends, one dead shard would slow down the others
			l.limiter.adapt(err == nil, time.Since(start), l.config.Timeout)
		}
		l.limiter.leave(err)
	}(time.Now())

	// The call in flight can be one that shareAttempt started. Its result counts
	// only if it is an outage.
	for led := false; !led && !errors.Is(err, lock.ErrUnavailable); {
		_, err, _ = l.attempts.Do(c.key, func() (_ any, err error) {
			led = true
			ls, err = l.attemptDespiteAbandoned(ctx, c)
			c.state.record(err)
			c.state.reachable.Store(!errors.Is(err, lock.ErrUnavailable))
			return nil, err
		})
	}
	return ls, err
}

// attemptDespiteAbandoned repeats the attempt if an abandoned claim of this process was in its way.
func (l *Locker) attemptDespiteAbandoned(ctx context.Context, c *caller) (*lease, error) {
	abandoned := l.abandonedClaims(c.key)
	ls, err := l.attempt(ctx, c)
	if !errors.Is(err, lock.ErrBusy) {
		return ls, err
	}
	free, releaseErr := l.releaseIfHolder(ctx, abandoned)
	if free {
		return l.attempt(ctx, c)
	}
	return nil, cmp.Or(releaseErr, err)
}

// shareAttempt is called before the local queue rejects a caller. It waits for
// the contender's attempt and returns an error if that attempt met an outage.
// Without it, the callers behind a hanging attempt would get ErrBusy.
func (l *Locker) shareAttempt(ctx context.Context, c *caller) error {
	_, err, _ := l.attempts.Do(c.key, func() (any, error) {
		if c.state.reachable.Load() {
			return nil, l.checkAvailable()
		}
		// The contender has not started its first attempt yet, or has just failed.
		ctx, cancel := l.callContext(ctx)
		defer cancel()
		if _, err := l.backend.Holder(ctx, c.key); err != nil {
			return nil, l.unavailable(err)
		}
		c.state.reachable.Store(true)
		return nil, nil
	})
	if errors.Is(err, lock.ErrUnavailable) {
		return err
	}
	return nil
}

// attempt asks the back end for the key once. Each attempt has its own token,
// so the delayed clean-up of one attempt cannot release a later one. Only a
// claim that waits in a SessionBackend keeps its token.
func (l *Locker) attempt(ctx context.Context, c *caller) (*lease, error) {
	if err := l.checkAvailable(); err != nil {
		return nil, err
	}
	claim := c.queued
	if !claim.Waits {
		claim = Claim{Key: c.key, Token: c.intent.newToken(), TTL: c.options.TTL, Waits: c.options.Wait > 0, Ticket: l.ticket(c)}
	}
	callCtx, cancel := l.callContext(ctx)
	defer cancel()
	sent := time.Now()
	fence, err := l.backend.Acquire(callCtx, claim)
	if l.sessions != nil {
		claim.TTL = l.sessions.TTL()
		c.queued = claim
	}
	if errors.Is(err, ErrReserved) {
		c.state.reservation.Store(int64(claim.Ticket))
	}
	if errors.Is(err, lock.ErrBusy) {
		return nil, err
	}
	if err == nil && time.Now().After(ValidUntil(sent, claim.TTL)) {
		// A congested or paused process can read a prompt reply this late. With less lag, the store is too slow.
		err = lag.Measure(callCtx, time.Time{}).Blame(errors.New("the reply took longer than the TTL"))
	}
	if err != nil {
		l.releaseInBackground(claim)
		return nil, l.unavailable(err)
	}
	l.heat.addGrant(c.key, c.contended())
	ls := newLease(ctx, l, c, claim, fence)
	if !ls.start(sent) {
		ls.cancel(errClosed)
		_ = l.backend.Release(callCtx, claim) // if this fails, the TTL frees the key
		return nil, l.unavailable(errClosed)
	}
	return ls, nil
}
