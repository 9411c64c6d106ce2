package handoffmodel

// A Property is a guarantee of the protocol.
type Property string

// The value of each Property describes its violation.
const (
	// Safety.
	TwoLeases      Property = "two leases are valid at once"
	FenceNotRising Property = "a fence does not rise"
	TokenStays     Property = "Redis keeps a token whose pod is done with it"
	Overtaken      Property = "a waiter that was queued and listens is skipped"

	// Liveness.
	NotServed Property = "a waiter is never served although no more faults occur"

	// Invariants that safety depends on. They are not checked when a rule is disabled, because the
	// exploration must continue until it finds the resulting safety violation.
	LeaseElsewhere Property = "a valid lease is not the one in Redis"
	LeftHeld       Property = "a token is held after a leave has named it"
	OwnerQueued    Property = "the owner has an entry in the queue"
	WaiterGivenUp  Property = "an active waiter receives the reply that it has given up"
)

// broken returns a property that does not hold, or "".
func (w *world) broken() Property {
	valid := 0
	for pod := range w.cfg.Pods {
		if w.holds(pod) {
			valid++
		}
	}
	switch {
	case valid > 1:
		return TwoLeases
	case w.violated != "":
		return w.violated
	case w.abandoned(w.Redis.Owner):
		return TokenStays
	}

	for _, e := range w.Redis.Queue {
		if w.abandoned(e.Token) {
			return TokenStays
		}
	}

	if w.cfg.Without != AllRules {
		return ""
	}
	for _, e := range w.Redis.Queue {
		if e.Token != 0 && e.Token == w.Redis.Owner {
			return OwnerQueued
		}
	}

	for pod := range w.cfg.Pods {
		switch t := w.current(pod); {
		case !w.holds(pod):
		case w.Leaves.has(t):
			return LeftHeld
		case w.Redis.Owner != t && w.Faults.Restarts == w.cfg.Faults.Restarts:
			return LeaseElsewhere
		}
	}
	return ""
}

// holds reports whether a pod has a valid lease.
func (w *world) holds(pod int) bool { return w.Pods[pod].Phase == Holding && w.Pods[pod].Bound > 0 }

// abandoned reports whether a token's pod is alive but neither uses the token nor will send a
// leave for it. The tokens of a dead pod stay until they expire.
func (w *world) abandoned(t Token) bool {
	return t != 0 && w.Pods[t.pod()].Phase != Crashed && w.current(t.pod()) != t && !w.isLocalWaiter(t) && !w.Leaves.has(t)
}

// checkStart checks the fence of a holder that starts.
func (w *world) checkStart(f Fence) {
	if f <= w.Newest {
		w.violated = FenceNotRising
	}
	w.Newest = f
}

// checkOrder checks that a new owner does not overtake an older waiter. It considers only waiters
// that were confirmed as queued, refreshed their entry in time, and have kept their inbox or need
// none.
func (w *world) checkOrder(t Token) {
	position := w.ticket(t) // 0: the token's caller no longer waits
	for pod := range w.cfg.Pods {
		p := &w.Pods[pod]
		if p.Phase == Waiting && p.Queued && p.Since < life && p.Ticket < position {
			w.violated = Overtaken
		}
	}
}

// served reports whether nothing is left to be done: no pod waits, holds, leaves
// or has an acquisition left.
func (w *world) served() bool {
	for pod, c := range w.cfg.Pods {
		p := &w.Pods[pod]
		if w.current(pod) != 0 || p.Waiters[0].Seq != 0 || p.Phase == Idle && p.Callers < c.Acquisitions {
			return false
		}
	}
	return w.Leaves == 0
}
