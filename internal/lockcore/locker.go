// Package lockcore implements the parts of a [lock.Locker] that do not depend
// on the store: the local queue, shared attempts, comparison of Work, renewal,
// expiry by the monotonic clock, and events. A [Backend] supplies the rest.
//
// The callers of one process queue for a key in order of arrival. Only the
// first caller, the contender, tries to acquire the key in the back end. It
// stays at the head of the queue until its lease ends.
//
// The packages below it serve all Lockers: turn is the queue of one process, and listing builds
// the pages of the inspector. This group may import only base.
package lockcore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/lockcore/turn"
	"github.com/reqlock/reqlock/middleware/lock"
)

// CallTimeout is the default of Config.Timeout. It leaves time to reject a
// request within a second.
const CallTimeout = 750 * time.Millisecond

// CheckTimeout validates the argument of the named package's WithTimeout.
func CheckTimeout(name string, d time.Duration) error {
	return base.ErrorIf(d < time.Millisecond || d > time.Hour, "%s: WithTimeout(%v): the timeout must be between 1ms and 1h", name, d)
}

var errClosed = errors.New("the Locker is closed")

// Config configures a [Locker].
type Config struct {
	Name     string        // the public package's name, for error messages
	Observer lock.Observer // the receiver of lock.Lost events
	Timeout  time.Duration // the limit of a Backend call, before lag; 0 selects CallTimeout
}

// A Locker implements [lock.Locker] on a [Backend].
type Locker struct {
	config   Config
	created  time.Time
	backend  Backend
	sessions SessionBackend // backend, or nil if it has no sessions
	fair     FairBackend    // backend, or nil if it has no reservations
	queue    turn.Queue[string, *caller]
	attempts singleflight.Group // the attempt in flight, by key
	limiter  limiter            // the limit of attempts
	releases limiter
	load     lag.Gauge
	heat     heatTable

	lifetime context.Context // cancelled by Close, with mu held
	stop     context.CancelFunc
	cleaners sync.WaitGroup

	breakerPoller chan struct{} // the semaphore that lets only one clean-up poll Backend.Err

	mu        sync.Mutex
	leases    map[*lease]struct{}
	abandoned map[string][]Claim // the claims with a background release, by key
	cleanups  int                // the number of those claims
}

// New returns a Locker. The caller must close it.
func New(backend Backend, config Config) *Locker {
	config.Timeout = cmp.Or(config.Timeout, CallTimeout)
	l := &Locker{config: config, created: time.Now(), backend: backend, leases: make(map[*lease]struct{}), abandoned: make(map[string][]Claim)}
	l.sessions, _ = backend.(SessionBackend)
	l.fair, _ = backend.(FairBackend)
	l.heat.seed = maphash.MakeSeed()
	l.lifetime, l.stop = context.WithCancel(context.Background())
	l.limiter.slowWait = config.Timeout / 2
	l.limiter.slots = make(chan struct{}, maxInFlight)
	l.releases.slowWait = maxReleaseWait * config.Timeout // releases are never rejected early
	l.releases.slots = make(chan struct{}, maxReleases)
	l.breakerPoller = make(chan struct{}, 1)
	l.queue.Quit = func(*caller) <-chan struct{} { return l.lifetime.Done() }
	return l
}

// Close rejects waiting and later callers, and ends all leases with
// [lock.ErrExpired]. It does not free their keys, because the holders may still
// be running.
func (l *Locker) Close() {
	l.mu.Lock()
	l.stop()
	leases := slices.Collect(maps.Keys(l.leases))
	l.mu.Unlock()
	for _, ls := range leases {
		ls.lose(lock.ErrExpired)
	}
	l.cleaners.Wait()
	l.limiter.drain(CallTimeout) // an attempt in flight must still release its key
}

// checkAvailable returns an error if a call to the back end is certain to fail.
func (l *Locker) checkAvailable() error {
	if l.lifetime.Err() != nil {
		return l.unavailable(errClosed)
	}
	if err := l.backend.Err(); err != nil {
		return l.unavailable(err)
	}
	return nil
}

// unavailable wraps no cause except overload, so that a back end's timeout cannot be
// mistaken for the caller's own deadline.
func (l *Locker) unavailable(cause error) error {
	if errors.Is(cause, lag.ErrOverloaded) {
		return fmt.Errorf("%s: %w", l.config.Name, cause)
	}
	return fmt.Errorf("%s: %w: %v", l.config.Name, lock.ErrUnavailable, cause)
}

// callContext returns the context for a call to the back end. It ignores the
// cancellation of ctx, because an aborted call has an unknown outcome.
func (l *Locker) callContext(ctx context.Context) (context.Context, context.CancelFunc) {
	return lag.WithTimeout(context.WithoutCancel(ctx), l.config.Timeout)
}

// A Claim is one attempt to hold a key, and the lock that results from it.
type Claim struct {
	Key    string
	Token  string // unique to the attempt; printable ASCII
	TTL    time.Duration
	Waits  bool   // whether the caller waits for a held key
	Ticket Ticket // the priority in a FairBackend
}

// A Backend stores locks. Its methods are called concurrently and must return
// as soon as their context is done. The Locker reports every error that is not
// named here as [lock.ErrUnavailable]. If a call gets no reply, the Backend must
// use [lag.Measure] to tell overload from an outage, because only it knows the server.
type Backend interface {
	// Acquire tries once to take the key, and returns the fence. If the key is
	// held, it returns [lock.ErrBusy]. After any other error, the Locker
	// releases the claim in the background.
	Acquire(ctx context.Context, c Claim) (fence uint64, err error)

	// Wait blocks until the next attempt is due. This process has found the key
	// held in a number of consecutive attempts, most recently at last.
	Wait(ctx context.Context, key string, attempts int, last time.Time)

	// Extend restarts the TTL. If the claim no longer holds the key, Extend
	// returns [lock.ErrExpired] or [lock.ErrStolen]. Two calls for one claim can
	// run concurrently.
	//
	// If [IsPatient] is true, ctx ends with the lease. The call must then wait for
	// its reply until ctx is done, also if the circuit breaker is open. It must
	// not delay the other call.
	Extend(ctx context.Context, c Claim) error

	// Release frees the key if the claim holds it. Otherwise it returns
	// [lock.ErrExpired] or [lock.ErrStolen].
	Release(ctx context.Context, c Claim) error

	// Holder returns the token that holds the key, or "" if the key is free.
	Holder(ctx context.Context, key string) (token string, err error)

	// Interrupt records that the holder with this token must stop.
	Interrupt(ctx context.Context, key, token string) error

	// Interrupted reports whether Interrupt was called for the claim.
	Interrupted(ctx context.Context, c Claim) (bool, error)

	// Err returns an error while the store is known to be unreachable. It does
	// no I/O.
	Err() error
}

// A SessionBackend is a [Backend] whose claims last as long as a session, and
// can wait in the store. If Acquire returns [lock.ErrBusy] for a claim with
// Waits, the claim keeps its queue position. The Locker then repeats Acquire
// with the same token, until it succeeds or the claim is released.
type SessionBackend interface {
	Backend

	// TTL replaces Options.TTL. It returns how long the session is certain to
	// last after the start of a successful Acquire or Extend.
	TTL() time.Duration

	// Abandon removes the claim in the background. It must not block, and must
	// not give up, because no TTL frees the key.
	Abandon(c Claim)
}

// withdraw removes the claim of a contender that has stopped waiting with the
// given error. It returns the error for the caller.
func (l *Locker) withdraw(ctx context.Context, claim Claim, cause error) error {
	if errors.Is(cause, lock.ErrUnavailable) {
		l.sessions.Abandon(claim)
		return cause
	}
	ctx, cancel := l.callContext(ctx)
	defer cancel()
	if err := l.backend.Release(ctx, claim); err != nil && !errors.Is(err, lock.ErrLost) {
		l.sessions.Abandon(claim)
		return l.unavailable(err)
	}
	return cause
}

// Backoff is an exponential backoff with jitter. It requires 0 < Min <= Max.
type Backoff struct{ Min, Max time.Duration }

// Delay returns a random pause from Min to Max after a number of failed
// attempts. The first pause is at most twice Min, and each attempt doubles
// that limit.
func (b Backoff) Delay(attempts int) time.Duration {
	upper := b.Max
	if b.Min <= b.Max>>attempts {
		upper = b.Min << attempts
	}
	lower := max(b.Min, upper/2)
	return lower + rand.N(upper-lower+1)
}
