package middleware

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/held"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/request/ginctx"
	"github.com/reqlock/reqlock/middleware/lock"
)

// WithFallback sets the Locker that holds keys while the guard's own Locker is
// unavailable. By default, requests are then rejected as [Unavailable]. A process that is
// too busy to reach its Locker rejects new requests, and does not use the fallback. But if a
// process freezes for a whole TTL while it acquires a key, that request can run on the fallback.
//
//   - memlock.New() excludes requests within one process. Guards that share a Locker
//     must share the fallback, and guards with another Locker need their own.
//   - [lock.Open] runs requests without a lock, with the fence 0.
//   - Any other Locker works too, except the guard's own.
//
// In normal operation a request holds its key in both Lockers, so guards that share the
// fallback still exclude each other when an outage begins or ends. [WithWait] covers both
// Lockers. If only the fallback is unavailable, requests run without it.
//
// A handler that starts on the fallback holds its key only there, even after the outage. It can
// overlap [lock.Do] and guards without that fallback. With memlock, it also overlaps other
// processes, and a [Guard.Stop] without a message in those processes misses it.
//
// The fallback does not rescue a lease of the guard's own Locker. If that lease
// cannot be renewed within its TTL, the handler's context is cancelled.
// [lock.FallbackBegan], [lock.FallbackEnded] and [lock.Acquired] report its use.
//
// On the fallback, nothing is recorded, so a retry runs again. While the store is down, so does the
// retry of a request that finished earlier. Only a retry that finds the claim of an earlier attempt is
// rejected as [InProgress], for as long as the Locker is unavailable. Do not give a fallback to a
// payment, or to another route with its key. With this option, preset.Webhook also needs [WithDetach]. If
// a quota's store is down too, requests with a calendar limit such as quota.PerDay still get 503.
func WithFallback(l lock.Locker) Option {
	return base.Option(required("WithFallback: the lock.Locker", l), func(c *config) { c.fallbackLocks = l })
}

// A fallbackLocker combines the guard's Locker with its fallback. Every request
// acquires the primary first, which prevents deadlocks.
type fallbackLocker struct {
	primary, secondary lock.Locker
	name               string // of secondary, for events
	observer           lock.Observer

	mu      sync.Mutex                     // guards writes to current and the fields of every period
	current atomic.Pointer[fallbackPeriod] // nil if the primary is available
}

func newFallbackLocker(primary, secondary lock.Locker, observer lock.Observer) *fallbackLocker {
	name := strings.TrimSuffix(strings.TrimPrefix(fmt.Sprintf("%T", secondary), "*"), ".Locker")
	if s, ok := secondary.(fmt.Stringer); ok {
		name = s.String()
	}
	return &fallbackLocker{primary: primary, secondary: secondary, name: name, observer: observer}
}

// acquire takes key from both Lockers, or from the one that is available. It returns
// the primary's error if the primary expects to recover within nextWait.
func (f *fallbackLocker) acquire(ctx context.Context, key string, o lock.Options, nextWait time.Duration, acquirePrimary func() (lock.Lease, error)) (lock.Lease, error) {
	deadline := time.Now().Add(o.Wait)
	lease, err := acquirePrimary()
	switch {
	case lag.IsOutage(err) && ctx.Err() == nil && !worthWaiting(err, nextWait):
		return f.acquireSecondary(ctx, key, o.WaitUntil(deadline), err)
	case errors.Is(err, lock.ErrBusy), errors.Is(err, lock.ErrQueueFull):
		f.primaryResponded(ctx)
		return nil, err
	case err != nil:
		return nil, err
	}

	second, err := f.secondary.Acquire(lease.Context(), key, o.WaitUntil(deadline))
	switch {
	case err == nil:
		return newPairedLease(lease, second, o.Wait), nil
	case errors.Is(err, lock.ErrUnavailable) && lease.Context().Err() == nil:
		return lease, nil // only the secondary is unavailable
	}

	_ = lease.Release(ctx) // after a failure, the TTL frees the key
	f.primaryResponded(ctx)
	if errors.Is(err, lock.ErrInterrupted) && ctx.Err() == nil {
		// The interrupt was meant for the running handler, which holds only the secondary.
		_, _ = f.secondary.Interrupt(ctx, key)
	}
	return nil, err
}

func (f *fallbackLocker) acquireSecondary(ctx context.Context, key string, o lock.Options, primaryErr error) (lock.Lease, error) {
	out := f.primaryFailed()
	// Hide an outer guard's lease, because memlock derives fences from the lease in ctx.
	// lock.NewContext would also hide the request's keys from lock.Do.
	ctx = context.WithValue(ctx, held.LeaseKey{}, held.None{})
	lease, err := f.secondary.Acquire(ctx, key, o)
	switch {
	case err == nil:
		return &fallbackLease{lease, out, primaryErr}, nil
	case ctx.Err() != nil, errors.Is(err, lock.ErrBusy), errors.Is(err, lock.ErrQueueFull):
		return nil, err
	}
	return nil, fmt.Errorf("%w; fallback: %w", primaryErr, err)
}

// interrupt tries the secondary first, because every local handler holds its key
// there. After a success, a second call could interrupt the next holder.
func (f *fallbackLocker) interrupt(ctx context.Context, key string) (bool, error) {
	if found, err := f.secondary.Interrupt(ctx, key); found && err == nil {
		return true, nil
	}
	return f.primary.Interrupt(ctx, key)
}

// A fallbackLease is held only in the secondary Locker.
type fallbackLease struct {
	lock.Lease
	outage     *fallbackPeriod
	primaryErr error
}

// A pairedLease is held in both Lockers. Losing the secondary lease does not affect
// the handler. Interrupting it does, so that interrupts work during an outage.
type pairedLease struct {
	lock.Lease
	secondary lock.Lease
	fence     uint64
	ctx       context.Context
	cancel    context.CancelCauseFunc
	disarm    func() bool
}

// newPairedLease combines the two leases of a request. wait is the limit of the request's wait.
func newPairedLease(primary, secondary lock.Lease, wait time.Duration) *pairedLease {
	p := &pairedLease{Lease: primary, secondary: secondary, fence: primary.Fence()}

	// The secondary may have issued a higher fence while this request waited for it.
	// A larger gap than the wait can explain comes from clock skew and is ignored.
	maxGap := uint64((wait + time.Second).Microseconds())
	if other := secondary.Fence(); p.fence != 0 && other > p.fence && other-p.fence <= maxGap {
		p.fence = other
	}

	ctx, cancel := context.WithCancelCause(primary.Context())
	p.ctx = lock.NewContext(ctx, p)
	p.cancel = cancel
	p.disarm = context.AfterFunc(secondary.Context(), func() {
		if cause := context.Cause(secondary.Context()); errors.Is(cause, lock.ErrInterrupted) {
			cancel(cause)
		}
	})
	return p
}

func (p *pairedLease) Fence() uint64            { return p.fence }
func (p *pairedLease) Context() context.Context { return p.ctx }

// Release frees the secondary first, so that the primary's next holder need not wait for it.
func (p *pairedLease) Release(ctx context.Context) error {
	p.releaseSecondary(ctx)
	return p.Lease.Release(ctx)
}

func (p *pairedLease) releaseSecondary(ctx context.Context) {
	p.disarm()
	p.cancel(lock.ErrReleased)
	_ = p.secondary.Release(ctx) // after a failure, the TTL frees the key
}

// A fallbackPeriod tracks one outage of the primary Locker, so that the observer receives
// one FallbackBegan and one FallbackEnded for it.
type fallbackPeriod struct {
	failed    time.Time // time of the latest ErrUnavailable
	began     time.Time // time of FallbackBegan; zero until a handler has run
	requests  int       // number of handlers that ran on the fallback
	route     string    // route of the first handler
	reporting bool      // whether an event is being sent; no other event may overtake it
}

const (
	outageOver  = time.Second // time without a failure after which a reply ends an outage
	outageStale = time.Minute // time without a failure after which a failure starts a new outage
)

// primaryFailed records an ErrUnavailable and returns its outage.
func (f *fallbackLocker) primaryFailed() *fallbackPeriod {
	f.mu.Lock()
	defer f.mu.Unlock()
	out := f.current.Load()
	if out == nil || (!out.reporting && time.Since(out.failed) > outageStale) {
		out = new(fallbackPeriod)
		f.current.Store(out)
	}
	out.failed = time.Now()
	return out
}

// countRun records that the handler of r is about to run under lease.
func (f *fallbackLocker) countRun(ctx context.Context, r *http.Request, lease *fallbackLease) {
	f.mu.Lock()
	defer f.mu.Unlock()

	out := cmp.Or(f.current.Load(), lease.outage) // the outage may have ended during the wait
	out.requests++
	if out.began.IsZero() {
		f.current.Store(out)
		out.began = time.Now()
		out.route = cmp.Or(ginctx.Route(r), r.Method+" "+r.URL.Path)
		f.report(ctx, out, lock.FallbackBegan{Route: out.route, Fallback: f.name, Err: lease.primaryErr})
	}
}

// primaryResponded ends the current outage, unless the primary has failed recently.
func (f *fallbackLocker) primaryResponded(ctx context.Context) {
	if f.current.Load() == nil {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	out := f.current.Load()
	if out == nil || out.reporting || time.Since(out.failed) < outageOver {
		return
	}

	defer f.current.Store(nil)
	if !out.began.IsZero() {
		f.report(ctx, out, lock.FallbackEnded{Route: out.route, Fallback: f.name, Requests: out.requests, After: time.Since(out.began)})
	}
}

// report sends an event. The caller holds f.mu, which is released during the call.
func (f *fallbackLocker) report(ctx context.Context, out *fallbackPeriod, event lock.Event) {
	out.reporting = true
	f.mu.Unlock()
	defer func() {
		f.mu.Lock()
		out.reporting = false
	}()
	f.observer(ctx, event)
}
