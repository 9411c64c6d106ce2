package lockcore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/reqlock/reqlock/internal/turn"
	"github.com/reqlock/reqlock/middleware/lock"
)

// CallTimeout is the default of Config.Timeout. It leaves time to reject a
// request within a second.
const CallTimeout = 750 * time.Millisecond

// CheckTimeout validates the argument of the named package's WithTimeout.
func CheckTimeout(name string, d time.Duration) error {
	if d < time.Millisecond || d > time.Hour {
		return fmt.Errorf("%s: WithTimeout(%v): the timeout must be between 1ms and 1h", name, d)
	}
	return nil
}

var errClosed = errors.New("the Locker is closed")

// Config configures a [Locker].
type Config struct {
	Name     string        // the public package's name, for error messages
	Observer lock.Observer // the receiver of lock.Lost events
	Timeout  time.Duration // the limit of each Backend call except Wait; 0 selects CallTimeout

	// Yield is how long the Locker leaves a key free after its own callers have
	// held the key back to back for ten times as long. A back end without a
	// queue needs this pause, because a busy process would otherwise starve the
	// processes that poll. Zero disables the pause.
	Yield time.Duration
}

// A Locker implements [lock.Locker] on a [Backend].
type Locker struct {
	config   Config
	backend  Backend
	sessions SessionBackend // backend, or nil if it has no sessions
	queue    turn.Queue[string, *caller]
	attempts singleflight.Group // the attempt in flight, by key
	limiter  limiter

	lifetime context.Context // cancelled by Close, with mu held
	stop     context.CancelFunc
	cleaners sync.WaitGroup

	mu       sync.Mutex
	leases   map[*lease]struct{}
	cleanups int // the number of background releases
}

// New returns a Locker. The caller must close it.
func New(backend Backend, config Config) *Locker {
	config.Timeout = cmp.Or(config.Timeout, CallTimeout)
	l := &Locker{config: config, backend: backend, leases: make(map[*lease]struct{})}
	l.sessions, _ = backend.(SessionBackend)
	l.lifetime, l.stop = context.WithCancel(context.Background())
	l.limiter.slots = make(chan struct{}, maxInFlight)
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

// unavailable does not wrap cause, so that a back end's timeout cannot be
// mistaken for the caller's own deadline.
func (l *Locker) unavailable(cause error) error {
	return fmt.Errorf("%s: %w: %v", l.config.Name, lock.ErrUnavailable, cause)
}

// callContext returns the context for a call to the back end. It ignores the
// cancellation of ctx, because an aborted call has an unknown outcome.
func (l *Locker) callContext(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), l.config.Timeout)
}
