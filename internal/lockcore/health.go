package lockcore

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

const (
	probeInterval = 100 * time.Millisecond

	// quietPeriod is how long a server must work before its outage counts as
	// over. It keeps a server that fails some calls from flooding the log.
	quietPeriod = time.Second
)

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

// Failed records a failed call.
func (h *Health) Failed(ctx context.Context, err error) {
	h.mu.Lock()
	if h.lifetime.Err() != nil {
		h.mu.Unlock()
		return
	}
	h.lastFailure, h.answered = time.Now(), false
	first := h.failedSince.IsZero()
	if first {
		h.failedSince = h.lastFailure
	}
	if !h.probing {
		h.probing = true
		h.prober.Go(h.probeUntilReachable)
	}
	h.mu.Unlock()
	if first {
		Notify(ctx, h.observer, lock.BackendFailed{Err: err})
	}
}

// Succeeded records a successful call, and closes the breaker.
func (h *Health) Succeeded(ctx context.Context) {
	h.mu.Lock()
	h.answered, h.probeErr = true, nil
	since := h.failedSince
	recovered := !since.IsZero() && time.Since(h.lastFailure) >= quietPeriod
	if recovered {
		h.failedSince = time.Time{}
	}
	h.mu.Unlock()
	if recovered {
		Notify(ctx, h.observer, lock.BackendRecovered{Backend: h.name, After: time.Since(since)})
	}
}

func (h *Health) probeUntilReachable() {
	for wasOpen := false; ; wasOpen = true {
		ctx, cancel := context.WithTimeout(h.lifetime, h.timeout)
		err := h.probe(ctx)
		cancel()
		h.mu.Lock()
		if h.answered {
			err = nil // the server is only slow
		}
		h.probeErr, h.probing = err, err != nil
		h.mu.Unlock()
		if err == nil && wasOpen && Sleep(h.lifetime, quietPeriod) {
			h.Succeeded(h.lifetime) // an idle process reports the recovery, too
		}
		if err == nil || !Sleep(h.lifetime, probeInterval) {
			return
		}
	}
}

// Close stops the probe.
func (h *Health) Close() {
	h.mu.Lock()
	h.stop()
	h.mu.Unlock()
	h.prober.Wait()
}

// Notify calls observer. It logs a panic, which would end the process if it happened
// on a background goroutine.
func Notify(ctx context.Context, observer lock.Observer, e lock.Event) {
	defer func() {
		if p := recover(); p != nil {
			slog.ErrorContext(ctx, "reqlock: an observer panicked", "event", e, "panic", p)
		}
	}()
	observer(ctx, e)
}
