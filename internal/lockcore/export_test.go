package lockcore

import (
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
)

// DelayExpiry makes the timer that ends a lease fire after d. It imitates a paused process, whose
// timers are late, because a bubble's timers never are.
func DelayExpiry(held lock.Lease, d time.Duration) { held.(*lease).expiry.Reset(d) }
