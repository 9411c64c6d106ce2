package lockcore

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/middleware/lock"
)

// quietPeriod is how long a server must work before its outage counts as over. It
// keeps a server that fails some calls from flooding the log.
const quietPeriod = time.Second

// ErrPartialOutage means that the server fails only some kinds of calls. After a probe
// with this result, the outage continues, but the circuit breaker stays closed.
var ErrPartialOutage = errors.New("the server fails some calls")

// ProbeInterval returns the time between two probes in an outage that began at
// start. The interval grows slowly, so that a short outage ends promptly.
func ProbeInterval(start time.Time) time.Duration {
	return min(max(time.Since(start)/10, 100*time.Millisecond), quietPeriod/2)
}

// Health is the circuit breaker of one server. It also reports each outage
// once, with [lock.BackendFailed] and [lock.BackendRecovered]. A failed call
// starts a probe, and the breaker is open while the probe fails.
type Health struct {
	name     string
	observer lock.Observer
	timeout  time.Duration
	probe    func(context.Context) error

	lifetime context.Context // cancelled by Close, with mu held
	stop     context.CancelFunc
	prober   sync.WaitGroup

	mu          sync.Mutex
	probing     bool
	probeErr    error
	answered    bool      // whether a call has succeeded since the latest failure
	failedSince time.Time // zero if there is no outage
	lastFailure time.Time
}

// NewHealth returns the Health of the named server. The caller must close it.
// probe returns an error if the server is unreachable. Its context ends after timeout.
func NewHealth(name string, observer lock.Observer, timeout time.Duration, probe func(context.Context) error) *Health {
	h := &Health{name: name, observer: observer, timeout: timeout, probe: probe}
	h.lifetime, h.stop = context.WithCancel(context.Background())
	return h
}

// Err returns the probe's error while the breaker is open.
func (h *Health) Err() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.probeErr
}

// Failed records a failed call. It ignores [lag.ErrOverloaded], which says nothing about the server.
func (h *Health) Failed(ctx context.Context, err error) {
	if errors.Is(err, lag.ErrOverloaded) {
		return
	}
	if outageBegins := h.recordFailure(); outageBegins {
		base.Notify(ctx, h.observer, lock.BackendFailed{Err: err})
	}
}

// recordFailure records a failed call, and reports whether that call begins an outage. It also
// starts the probe.
func (h *Health) recordFailure() (outageBegins bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.lifetime.Err() != nil {
		return false
	}

	h.lastFailure = time.Now()
	h.answered = false
	outageBegins = h.failedSince.IsZero()
	if outageBegins {
		h.failedSince = h.lastFailure
	}

	if !h.probing {
		h.probing = true
		h.prober.Go(h.probeUntilReachable)
	}
	return outageBegins
}

// Succeeded records a successful call, and closes the breaker.
func (h *Health) Succeeded(ctx context.Context) {
	h.mu.Lock()
	h.answered = true
	h.probeErr = nil
	since := h.failedSince
	recovered := !since.IsZero() && time.Since(h.lastFailure) >= quietPeriod
	if recovered {
		h.failedSince = time.Time{}
	}
	h.mu.Unlock()

	if recovered {
		base.Notify(ctx, h.observer, lock.BackendRecovered{Backend: h.name, After: time.Since(since)})
	}
}

// probeUntilReachable probes the server until the outage or the lifetime ends. If a probe has
// failed, it then reports the recovery.
func (h *Health) probeUntilReachable() {
	start := time.Now()
	probeHasFailed := false
	for {
		next := time.Now().Add(ProbeInterval(start))
		outageContinues := h.recordProbe(h.runProbe())
		if !outageContinues {
			break
		}

		probeHasFailed = true
		if !base.Sleep(h.lifetime, time.Until(next)) {
			return
		}
	}

	if probeHasFailed {
		h.reportRecoveryWhenQuiet()
	}
}

// reportRecoveryWhenQuiet ends the outage even if the process is idle and makes no further call.
func (h *Health) reportRecoveryWhenQuiet() {
	if !base.Sleep(h.lifetime, quietPeriod) {
		return
	}
	if h.Err() == nil {
		h.Succeeded(h.lifetime)
	}
}

func (h *Health) runProbe() error {
	ctx, cancel := lag.WithTimeout(h.lifetime, h.timeout)
	defer cancel()
	return h.probe(ctx)
}

// recordProbe updates the breaker with the result of a probe, and reports whether the outage
// continues.
func (h *Health) recordProbe(err error) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case errors.Is(err, ErrPartialOutage), errors.Is(err, lag.ErrOverloaded): // a later probe decides
		h.probeErr = nil
		h.lastFailure = time.Now()
		h.answered = false
	case err == nil, h.answered: // a server that answers other calls is only slow
		h.probeErr = nil
		h.probing = false
	default:
		h.probeErr = err
	}
	return h.probing
}

// Close stops the probe.
func (h *Health) Close() {
	h.mu.Lock()
	h.stop()
	h.mu.Unlock()
	h.prober.Wait()
}
