package middleware

import (
	"sync"
	"time"
)

// holdWindow is the approximate number of recent holds in the mean.
const holdWindow = 8

// holdTime estimates how long the requests of a guard hold their keys. The zero value is
// ready for concurrent use.
type holdTime struct {
	mu      sync.Mutex
	samples int // number of finished holds, at most holdWindow
	mean    time.Duration
	started map[string]time.Time // start of each running hold, by key
}

func (h *holdTime) begin(key string, start time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.started == nil {
		h.started = make(map[string]time.Time)
	}
	h.started[key] = start
}

func (h *holdTime) end(key string, hold time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.started, key)
	h.samples = min(h.samples+1, holdWindow)
	h.mean += (hold - h.mean) / time.Duration(h.samples)
}

// estimate returns the time until key is free, for a request that has already waited.
// ahead counts the holder and the waiting requests. The margin is small, because a retry
// that arrives early waits for the key again.
func (h *holdTime) estimate(key string, ahead int, waited time.Duration) time.Duration {
	h.mu.Lock()
	usual := h.mean + h.mean/16
	start, local := h.started[key]
	h.mu.Unlock()

	age := max(waited, (waited+usual)/2) // the average age of a holder in another process
	if local {
		age = time.Since(start)
	}
	left := usual - age
	if left < 0 { // An overdue holder is assumed to need its delay again.
		left = min(-left, waited)
	}
	queued := time.Duration(max(ahead-1, 0))
	if usual > 0 && queued > maxRetryAfter/usual {
		return maxRetryAfter // also prevents an overflow
	}
	return left + queued*usual
}
