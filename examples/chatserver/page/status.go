package page

import (
	"math"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// Observe updates the page's outage banner from an event of the Locker. It counts
// failures and recoveries, because they can arrive out of order.
func (p *Page) Observe(e lock.Event) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch e := e.(type) {
	case lock.BackendFailed:
		p.failed++
		if p.failed == 1 {
			p.failedSince = time.Now()
		}
	case lock.BackendRecovered:
		p.failed--
	case lock.KeptBack:
		if until := time.Now().Add(e.For); until.After(p.graceUntil) {
			p.graceUntil = until
		}
	}
}

// status is public, so it contains no address and no error text.
type status struct {
	Redis    string `json:"redis"`    // "ok", "away" (unavailable) or "kept_back" (grace period)
	Seconds  int    `json:"seconds"`  // age of the outage, or rest of the grace period
	Fallback string `json:"fallback"` // value of -fallback
}

func (p *Page) status() status {
	p.mu.Lock()
	defer p.mu.Unlock()
	left := time.Until(p.graceUntil)
	switch {
	case p.failed > 0:
		return status{"away", int(time.Since(p.failedSince).Seconds()), p.Fallback}
	case left > 0:
		return status{"kept_back", int(math.Ceil(left.Seconds())), p.Fallback}
	default:
		return status{"ok", 0, p.Fallback}
	}
}
